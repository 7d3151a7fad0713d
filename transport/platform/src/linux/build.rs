//! A number that tells one executable from another.

use std::ffi::{c_int, c_void};
use std::slice;

use crate::process::checksum;

/// Type of the ELF note with the GNU build id.
const NT_GNU_BUILD_ID: u32 = 3;

/// Returns the start of the GNU build id of the executable or library that contains this code. If
/// the linker has written none, returns a checksum of the code and the constants.
pub(crate) fn id() -> u64 {
    let segments = own_segments();
    let of_kind = |kind| {
        segments
            .iter()
            .filter(move |segment| segment.0 == kind)
            .map(|segment| segment.1)
    };
    of_kind(libc::PT_NOTE)
        .find_map(in_notes)
        .unwrap_or_else(|| checksum(of_kind(libc::PT_LOAD)))
}

/// The type of an ELF segment, and its bytes in memory.
type Segment = (u32, &'static [u8]);

/// The read-only segments of the executable or library that contains this code.
fn own_segments() -> Vec<Segment> {
    unsafe extern "C" fn visit(
        info: *mut libc::dl_phdr_info,
        _: usize,
        found: *mut c_void,
    ) -> c_int {
        // SAFETY: the loader passes a valid description with `dlpi_phnum` headers, and `found` is
        // the vector below.
        let (base, headers, found) = unsafe {
            let headers = slice::from_raw_parts((*info).dlpi_phdr, (*info).dlpi_phnum.into());
            (
                (*info).dlpi_addr as usize,
                headers,
                &mut *found.cast::<Vec<Segment>>(),
            )
        };
        let ranges = headers.iter().map(|header| {
            let start = base.wrapping_add(header.p_vaddr as usize);
            (header, start..start.wrapping_add(header.p_filesz as usize))
        });
        let loaded = ranges
            .clone()
            .filter(|(header, _)| header.p_type == libc::PT_LOAD);
        if !loaded
            .clone()
            .any(|(_, range)| range.contains(&(own_segments as *const ()).addr()))
        {
            return 0;
        }
        let constant =
            loaded.filter(|(header, _)| header.p_flags & (libc::PF_R | libc::PF_W) == libc::PF_R);
        for (header, range) in ranges {
            if constant
                .clone()
                .any(|(_, outer)| outer.start <= range.start && range.end <= outer.end)
            {
                // SAFETY: the range is mapped readable, never changes, and stays while this code
                // runs.
                found.push((header.p_type, unsafe {
                    slice::from_raw_parts(range.start as *const u8, range.len())
                }));
            }
        }
        1
    }
    let mut found = Vec::<Segment>::new();
    // SAFETY: `visit` uses the pointer only during the call, as a pointer to this vector.
    unsafe { libc::dl_iterate_phdr(Some(visit), (&raw mut found).cast()) };
    found
}

/// The first eight bytes of the GNU build id in a segment of ELF notes.
fn in_notes(mut notes: &[u8]) -> Option<u64> {
    loop {
        let word = |at: usize| Some(u32::from_ne_bytes(*notes.get(4 * at..)?.first_chunk()?));
        let name_len = word(0)? as usize;
        let len = word(1)? as usize;
        let kind = word(2)?;
        let (name, rest) = notes[12..].split_at_checked(name_len.next_multiple_of(4))?;
        let (contents, rest) = rest.split_at_checked(len.next_multiple_of(4))?;
        if kind == NT_GNU_BUILD_ID && name == b"GNU\0" {
            return contents.first_chunk().copied().map(u64::from_be_bytes);
        }
        notes = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(kind: u32, contents: &[u8]) -> Vec<u8> {
        [
            [4, contents.len() as u32, kind]
                .map(u32::to_ne_bytes)
                .as_flattened(),
            b"GNU\0",
            contents,
        ]
        .concat()
    }

    #[test]
    fn the_build_id_is_found_behind_other_notes_unless_it_is_cut_off() {
        let notes = [
            note(1, &[9; 16]),
            note(NT_GNU_BUILD_ID, &[0, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6]),
        ]
        .concat();
        assert_eq!(in_notes(&notes), Some(0x102));
        assert!((0..notes.len()).all(|len| in_notes(&notes[..len]).is_none()));
    }

    #[test]
    fn the_segments_contain_the_code_and_the_constants_of_this_program() {
        let segments = own_segments();
        for address in [(id as *const ()).cast::<u8>(), "a constant".as_ptr()] {
            assert!(
                segments.iter().any(|(kind, bytes)| *kind == libc::PT_LOAD
                    && bytes.as_ptr_range().contains(&address))
            );
        }
    }
}
