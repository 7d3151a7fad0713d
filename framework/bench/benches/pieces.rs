//! Measures the time and allocations of the hot paths. Run
//! `cargo bench -p hovercraft-bench --bench pieces`, optionally with a name to filter by.

#![allow(missing_docs, reason = "a binary")]

mod shared;

use std::fmt;

use divan::{AllocProfiler, Bencher};
use shared::{LOADS, PIECES, Piece};

#[global_allocator]
static ALLOCATOR: AllocProfiler = AllocProfiler::system();

fn main() {
    divan::main();
}

#[divan::bench(args = PIECES.iter().chain(LOADS))]
fn piece(bencher: Bencher<'_, '_>, piece: &Piece) {
    let mut operation = (piece.make)();
    bencher.bench_local(&mut operation);
}

impl fmt::Display for Piece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl fmt::Debug for Piece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
