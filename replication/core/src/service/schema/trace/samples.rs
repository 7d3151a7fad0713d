/// Strings that common validating types accept.
pub const SAMPLE_STRINGS: &[&str] = &[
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

/// Kept small, because a type may use one as an allocation size.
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

/// Variations to try before concluding that a type accepts none.
pub(super) const VARIATIONS_MAX: u32 = 200;

/// Determines one sample value.
///
/// Variation 0 gives the simplest values. Odd variations give ever longer lists, and ascending
/// numbers to satisfy rules like "start before end". Even ones cycle through `SAMPLE_STRINGS` and
/// `NUMBERS`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) variation: u32,
    /// Position within the pass, starting at 1.
    pub(super) serial: u32,
    pub(super) style: Style,
}

/// What variation 0 of a sample consists of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Style {
    Plain,
    /// Zeros and empty strings, which `skip_serializing_if` often tests for.
    Empty,
    /// The target field is left to its default, which most other such predicates test for.
    Omitted,
    /// Each float is -0.0.
    NegativeZero,
}

impl Sample {
    pub(super) fn number(self) -> u64 {
        match self.variation {
            0 => u64::from(self.style != Style::Empty),
            odd if odd % 2 == 1 => u64::from((odd / 2 + self.serial) % 100 + 1),
            _ => self.pick(NUMBERS),
        }
    }

    pub(super) fn float(self) -> f64 {
        match (self.variation, self.style) {
            (0, Style::NegativeZero) => -0.0,
            _ => self.number() as f64,
        }
    }

    pub(super) fn text(self) -> String {
        match self.variation {
            0 if self.style == Style::Empty => String::new(),
            even if even > 0 && even % 2 == 0 => self.pick(SAMPLE_STRINGS).to_owned(),
            _ => "a".repeat(self.len().max(1)),
        }
    }

    pub(super) fn bytes(self) -> Vec<u8> {
        vec![1; self.len()]
    }

    /// Selects an enum variant, and whether a list or option gets an item.
    pub(super) fn choice(self) -> usize {
        if self.variation.is_multiple_of(2) {
            self.variation as usize / 2
        } else {
            0
        }
    }

    pub(super) fn len(self) -> usize {
        self.variation.div_ceil(2) as usize
    }

    /// Picks from `table` for an even variation. All samples of a pass get the same item during the
    /// first cycle through the table, and different ones afterwards.
    fn pick<T: Copy>(self, table: &[T]) -> T {
        let step = self.variation as usize / 2 - 1;
        let cycle = step / table.len();
        table[(step + cycle * self.serial as usize) % table.len()]
    }
}
