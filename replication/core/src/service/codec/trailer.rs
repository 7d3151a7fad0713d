//! The end of a message, which holds the fields that are marked with [`Since`](super::Since).
//!
//! The *base* of a message is its encoding without those fields. One *section* per version follows,
//! in ascending order: a zero, the version, a length, and that version's fields in the order in
//! which serde visits them. An older reader thus finds everything it knows where it always was. An
//! idempotency key comes last, and can't be mistaken for a section because it is never empty. See
//! docs/internals/protocol/upgrades.md#fields-in-messages.
//!
//! A field inside another one of the same or a later version stays there, because a reader that
//! skips the outer field never looks for the inner one. A stored value counts as being inside the
//! last possible version, so all of its fields stay in place.

use std::collections::BTreeMap;

use postcard::de_flavors::Slice;

use super::Malformed;

pub(crate) type Postcard<'de> = postcard::Deserializer<'de, Slice<'de>>;

const SECTION_START: u8 = 0;

/// See the module's documentation.
const STORED: u32 = u32::MAX;

/// Collects the sections of the message that is being encoded.
pub(super) struct TrailerWriter {
    #[expect(
        clippy::box_collection,
        reason = "one word is cheaper to create and drop"
    )]
    sections: Option<Box<BTreeMap<u32, Vec<u8>>>>,
    /// The version of the innermost section that is being written.
    pub(super) inside: u32,
}

impl TrailerWriter {
    #[inline]
    pub(super) fn new(has_sections: bool) -> Self {
        Self {
            sections: None,
            inside: if has_sections { 0 } else { STORED },
        }
    }

    /// Moves everything from `start` on to the section of `version`.
    pub(super) fn take_field(&mut self, version: u32, bytes: &mut Vec<u8>, start: usize) {
        let section = self.sections.get_or_insert_default().entry(version);
        section.or_default().extend_from_slice(&bytes[start..]);
        bytes.truncate(start);
    }

    /// Appends the sections, and passes the offset of each to `on_section`.
    #[inline]
    pub(super) fn finish(self, bytes: &mut Vec<u8>, on_section: impl FnMut(usize)) {
        if let Some(sections) = self.sections {
            append_sections(&sections, bytes, on_section);
        }
    }
}

#[inline(never)]
fn append_sections(
    sections: &BTreeMap<u32, Vec<u8>>,
    bytes: &mut Vec<u8>,
    mut on_section: impl FnMut(usize),
) {
    for (version, fields) in sections {
        on_section(bytes.len());
        let section = (SECTION_START, version, fields);
        super::Encoding::VERBATIM
            .append(bytes, &section)
            .expect("numbers and bytes can be encoded");
    }
}

/// The sections of the message that is being decoded.
pub(crate) struct Trailer<'de> {
    /// In ascending order.
    sections: Vec<Section<'de>>,
    inside: u32,
}

struct Section<'de> {
    version: u32,
    /// While the section is being read, this holds the input that it has replaced.
    unread: Postcard<'de>,
    is_known: bool,
}

/// The state that [`Trailer::leave`] restores.
#[must_use]
pub(crate) struct Entered {
    section: Option<usize>,
    outer: u32,
}

impl<'de> Trailer<'de> {
    /// For a message without sections.
    pub(crate) const EMPTY: Self = Self {
        sections: Vec::new(),
        inside: 0,
    };

    /// For a value that has all its fields in place.
    pub(crate) const STORED: Self = Self {
        sections: Vec::new(),
        inside: STORED,
    };

    #[inline]
    pub(super) fn is_at_start_of(bytes: &[u8]) -> bool {
        bytes.first() == Some(&SECTION_START)
    }

    /// Splits the bytes after a message's base into its sections and the rest.
    pub(super) fn parse(mut bytes: &'de [u8]) -> Result<(Self, &'de [u8]), Malformed> {
        let mut trailer = Self::EMPTY;
        while let [SECTION_START, section @ ..] = bytes {
            let ((version, fields), rest) = postcard::take_from_bytes::<(u32, &[u8])>(section)?;
            if version <= trailer.newest() {
                return Err(Malformed::Section);
            }
            trailer.sections.push(Section {
                version,
                unread: Postcard::from_bytes(fields),
                is_known: false,
            });
            bytes = rest;
        }
        Ok((trailer, bytes))
    }

    /// Returns the highest version that has a section, or 0.
    pub(crate) fn newest(&self) -> u32 {
        self.sections.last().map_or(0, |section| section.version)
    }

    pub(crate) fn is_stored(&self) -> bool {
        self.inside == STORED
    }

    /// Points `input` at the next field of `version`, or returns `None` if the sender has left
    /// those out.
    #[inline]
    pub(crate) fn enter(&mut self, version: u32, input: &mut Postcard<'de>) -> Option<Entered> {
        let outer = self.inside;
        if version <= outer {
            return Some(Entered {
                section: None,
                outer,
            });
        }

        let found = self
            .sections
            .binary_search_by_key(&version, |it| it.version);
        let index = found.ok()?;
        let section = &mut self.sections[index];
        section.is_known = true;
        std::mem::swap(input, &mut section.unread);
        self.inside = version;
        Some(Entered {
            section: Some(index),
            outer,
        })
    }

    #[inline]
    pub(crate) fn leave(&mut self, entered: Entered, input: &mut Postcard<'de>) {
        if let Some(index) = entered.section {
            std::mem::swap(input, &mut self.sections[index].unread);
            self.inside = entered.outer;
        }
    }

    /// Fails if a section was read only in part, or not at all although that is required.
    pub(super) fn finish(self, unknown: UnknownSections) -> Result<(), Malformed> {
        for section in self.sections {
            let is_valid = if section.is_known {
                section.unread.finalize()?.is_empty()
            } else {
                unknown == UnknownSections::Ignored
            };
            if !is_valid {
                return Err(Malformed::Section);
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UnknownSections {
    /// A client ignores what later versions have added.
    Ignored,
    /// A node must not execute a request without one of its fields.
    Refused,
}
