use std::ffi::{c_int, c_void};
use std::slice;

use crate::process::checksum;

const NT_GNU_BUILD_ID: u32 = 3;

/// Falls back to a checksum of the read-only segments if the linker wrote no build id.
pub(crate) fn id() -> u64 {
    let segments = own_segments();
    let segments_of_kind = |kind| {
        segments
            .iter()
            .filter(move |segment| segment.kind == kind)
            .map(|segment| segment.bytes)
    };
    segments_of_kind(libc::PT_NOTE)
        .find_map(find_build_id)
        .unwrap_or_else(|| checksum(segments_of_kind(libc::PT_LOAD)))
}

struct Segment {
    kind: u32,
    bytes: &'static [u8],
}

/// Returns the read-only segments of the object containing this code.
fn own_segments() -> Vec<Segment> {
    /// Returns 1, which stops the iteration, if the object `info` contains this code.
    unsafe extern "C" fn visit(
        info: *mut libc::dl_phdr_info,
        _: usize,
        found: *mut c_void,
    ) -> c_int {
        // SAFETY: the loader passes a valid `info` with `dlpi_phnum` headers.
        let headers =
            unsafe { slice::from_raw_parts((*info).dlpi_phdr, (*info).dlpi_phnum.into()) };
        // SAFETY: as above.
        let base = unsafe { (*info).dlpi_addr } as usize;
        // SAFETY: `found` points to the vector below.
        let found = unsafe { &mut *found.cast::<Vec<Segment>>() };

        let ranges = headers.iter().map(|header| {
            let start = base.wrapping_add(header.p_vaddr as usize);
            (header, start..start.wrapping_add(header.p_filesz as usize))
        });
        let loaded = ranges
            .clone()
            .filter(|(header, _)| header.p_type == libc::PT_LOAD);
        let own_address = (own_segments as *const ()).addr();
        let contains_this_code = loaded
            .clone()
            .any(|(_, range)| range.contains(&own_address));
        if !contains_this_code {
            return 0;
        }

        let read_only =
            loaded.filter(|(header, _)| header.p_flags & (libc::PF_R | libc::PF_W) == libc::PF_R);
        for (header, range) in ranges {
            let is_read_only = read_only
                .clone()
                .any(|(_, outer)| outer.start <= range.start && range.end <= outer.end);
            if is_read_only {
                // SAFETY: the range is mapped read-only for as long as this code is loaded.
                let bytes = unsafe { slice::from_raw_parts(range.start as *const u8, range.len()) };
                found.push(Segment {
                    kind: header.p_type,
                    bytes,
                });
            }
        }
        1
    }

    let mut found = Vec::<Segment>::new();
    // SAFETY: `visit` casts the pointer back to this vector's type and doesn't retain it.
    unsafe { libc::dl_iterate_phdr(Some(visit), (&raw mut found).cast()) };
    found
}

/// Finds the first eight bytes of the GNU build id in a note segment.
fn find_build_id(mut notes: &[u8]) -> Option<u64> {
    loop {
        // A note is a header of three 32-bit words, then a name and contents, each padded to a
        // whole word.
        let word = |index: usize| Some(u32::from_ne_bytes(*notes.get(4 * index..)?.first_chunk()?));
        let name_len = word(0)? as usize;
        let contents_len = word(1)? as usize;
        let kind = word(2)?;

        let (name, rest) = notes[12..].split_at_checked(name_len.next_multiple_of(4))?;
        let (contents, rest) = rest.split_at_checked(contents_len.next_multiple_of(4))?;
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
        assert_eq!(find_build_id(&notes), Some(0x102));
        assert!((0..notes.len()).all(|len| find_build_id(&notes[..len]).is_none()));
    }

    #[test]
    fn the_segments_contain_the_code_and_the_constants_of_this_binary() {
        let segments = own_segments();
        for address in [(id as *const ()).cast::<u8>(), "a constant".as_ptr()] {
            assert!(segments.iter().any(|segment| segment.kind == libc::PT_LOAD
                && segment.bytes.as_ptr_range().contains(&address)));
        }
    }
}
