//! Extracts the Rust code blocks from README.md and docs/ so that the tests can compile them.
//!
//! Each page becomes one function returning a `Result`. Every block is nested in the previous one,
//! so it can use or shadow earlier definitions on the page.
//!
//! Paths in the text of the guide, such as `service::stop_node`, become imports.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    // Not `env!`, because a copied target directory may come from another checkout.
    let root = Path::new(&env::var_os("CARGO_MANIFEST_DIR").expect("Cargo sets it")).join("../..");
    let mut pages = vec![root.join("README.md")];
    find_pages(&root.join("docs"), &mut pages)?;
    pages.sort();

    println!("cargo::rerun-if-changed={}", root.join("docs").display());
    println!(
        "cargo::rerun-if-changed={}",
        root.join("README.md").display()
    );

    let mut code = String::new();
    for (number, page) in pages.iter().enumerate() {
        let text = fs::read_to_string(page)?;
        if page.starts_with(root.join("docs/guide")) {
            for path in crate_paths(&text) {
                _ = writeln!(code, "use hovercraft::{path} as _; // {}", page.display());
            }
        }

        let blocks = rust_blocks(&text);
        if blocks.is_empty() {
            continue;
        }

        _ = writeln!(
            code,
            "fn page_{number}() -> Result<(), Box<dyn std::error::Error>> {{"
        );
        for Block { line, source } in &blocks {
            let name = page.file_name().unwrap_or_default().to_string_lossy();
            _ = writeln!(code, "{{\n// {name}, line {line}\n{source};");
        }
        _ = writeln!(code, "Ok(()) {}\n}}", "}".repeat(blocks.len()));
    }

    let out = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("Cargo sets OUT_DIR"))?;
    fs::write(Path::new(&out).join("pages.rs"), code)
}

fn find_pages(directory: &Path, pages: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            find_pages(&path, pages)?;
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
    Ok(())
}

/// Returns the items of `hovercraft` that code spans name, as paths from the crate's root.
fn crate_paths(page: &str) -> Vec<&str> {
    const FOREIGN: [&str; 4] = ["ordered_float", "serde_json", "std", "u64"];

    let prose = page.split("```").step_by(2);
    let mut paths = Vec::new();
    for span in prose.flat_map(|text| text.split('`').skip(1).step_by(2)) {
        let end = span.find(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
        let mut path = span[..end.unwrap_or(span.len())].trim_end_matches(':');
        // A type's members can't be imported, so a test looks them up in the API listing.
        if let Some(type_start) = path.find(char::is_uppercase)
            && let Some(type_len) = path[type_start..].find("::")
        {
            path = &path[..type_start + type_len];
        }

        match path.split_once("::") {
            Some(("hovercraft", rest)) => paths.push(rest),
            Some((first, _)) if !FOREIGN.contains(&first) => paths.push(path),
            _ => {}
        }
    }
    paths
}

struct Block {
    /// The 1-based line number at which the code starts.
    line: usize,
    source: String,
}

fn rust_blocks(page: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut lines = page.lines().enumerate();
    while let Some((number, line)) = lines.next() {
        let Some(language) = line.strip_prefix("```") else {
            continue;
        };
        let block: Vec<&str> = lines
            .by_ref()
            .map(|(_, line)| line)
            .take_while(|line| !line.starts_with("```"))
            .collect();
        if language == "rust" {
            blocks.push(Block {
                line: number + 2,
                source: block.join("\n"),
            });
        }
    }
    blocks
}
