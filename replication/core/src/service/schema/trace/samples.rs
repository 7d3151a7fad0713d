//! Made-up values for types that validate their input.

/// Sample strings in the formats that common types require, such as UUIDs, dates and addresses.
pub(in crate::service::schema) const TEXTS: &[&str] = &[
    "",
    "1",
    "abc",
    "ABC",
    "AB",
    "abcdefgh",
    "67e55044-10b1-426f-9247-bb680e5fe0c8",
    "01ARZ3NDEKTSV4RRFFQ69G5FAV",
    "2001-01-01T01:01:01Z",
    "2001-01-01T01:01:01",
    "2001-01-01T01:01:01+00:00[UTC]",
    "2001-01-01",
    "01:01:01",
    "1s",
    "PT1S",
    "UTC",
    "Mon",
    "https://example.org/",
    "a@example.org",
    "example.org",
    "/a",
    "a/b",
    "a:b",
    "a-1",
    "A-1",
    "127.0.0.1",
    "127.0.0.1:1",
    "127.0.0.0/8",
    "::1",
    "02:00:00:00:00:01",
    "1.0.0",
    "1.5",
    "USD",
    "+12025550101",
    "AAAA",
    "0x01",
    "010101010101010101010101",
    "01010101010101010101010101010101",
    "0101010101010101010101010101010101010101",
    "0101010101010101010101010101010101010101010101010101010101010101",
];

/// Sample numbers for types that validate their input. None is large, because a type may allocate
/// that much memory.
const NUMBERS: &[u64] = &[
    0,
    1,
    2,
    7,
    10,
    18,
    64,
    100,
    200,
    1000,
    1024,
    2001,
    8080,
    1 << 16,
];

/// Number of different generated values to try before a type counts as accepting none.
pub(super) const VARIATIONS_MAX: u32 = 200;

/// The parameters that determine one generated value, which is offered to a type that validates its
/// input during deserialization.
///
/// The field `variation` selects the kind of value. Variation 0 gives the plainest values. Odd
/// variations give rising numbers, for rules such as "start before end", and ever longer lists.
/// Even variations go through `TEXTS` and `NUMBERS`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) variation: u32,
    /// Position of this sample value among those of one trial deserialization, counted from 1.
    pub(super) serial: u32,
    /// Whether to use zeros and empty strings as the simplest sample values, those with `variation`
    /// 0. Serde's `skip_serializing_if` often tests for exactly such values.
    pub(super) is_empty: bool,
}

impl Sample {
    pub(super) fn number(self) -> u64 {
        match self.variation {
            0 => u64::from(!self.is_empty),
            odd if odd % 2 == 1 => u64::from((odd / 2 + self.serial) % 100 + 1),
            _ => self.pick(NUMBERS),
        }
    }

    pub(super) fn text(self) -> String {
        match self.variation {
            0 if self.is_empty => String::new(),
            even if even > 0 && even % 2 == 0 => self.pick(TEXTS).to_owned(),
            _ => "a".repeat(self.len().max(1)),
        }
    }

    pub(super) fn bytes(self) -> Vec<u8> {
        vec![1; self.len()]
    }

    /// Returns the number that selects this sample's enum variant, and whether its list or option
    /// gets an item. It is `variation / 2` if `variation` is even, and 0 otherwise.
    pub(super) fn choice(self) -> usize {
        if self.variation.is_multiple_of(2) {
            self.variation as usize / 2
        } else {
            0
        }
    }

    /// Returns the length to try when generating a test list or string for a type that validates
    /// its input. The length grows with `variation`, which increases as the type rejects test
    /// values.
    pub(super) fn len(self) -> usize {
        self.variation.div_ceil(2) as usize
    }

    /// Picks a sample value from `table`; successive attempts (variations) cycle through the table.
    /// In the first cycle, all fields of one trial deserialization get the same item. In later
    /// cycles they get different items.
    fn pick<T: Copy>(self, table: &[T]) -> T {
        let turn = self.variation as usize / 2 - 1;
        table[(turn + turn / table.len() * self.serial as usize) % table.len()]
    }
}
