//! Checks the repository's Markdown: relative links resolve, Rust blocks compile, and example
//! configurations are valid.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use hovercraft::ClusterConfig;
use system_tests::root;

/// The Rust blocks and paths that the build script extracts from the docs. They are compiled but
/// never run.
#[allow(warnings, clippy::all, clippy::pedantic, clippy::disallowed_methods)]
mod pages {
    include!(concat!(env!("OUT_DIR"), "/pages.rs"));
}

/// Checks names like `Reply::refuse` in the text. The listing has no internal or hidden items.
#[test]
fn every_member_that_the_pages_for_users_name_is_public() {
    const FOREIGN: [&str; 4] = ["Counter", "LogSync", "Queue", "Uuid"];
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';

    let listing = read(&root().join("deploy/release/api.txt"));
    let mut public = BTreeSet::new();
    let mut item = "";
    for line in listing.lines() {
        if line.starts_with("hovercraft::") {
            item = line.rsplit("::").next().unwrap();
        } else if line.contains(" Default for ") {
            public.insert((item, "default"));
        } else {
            public.extend(line.split(is_separator).map(|word| (item, word)));
        }
    }

    let mut pages = vec![root().join("README.md")];
    for folder in ["guide", "operations", "reference"] {
        find_files(&root().join("docs").join(folder), "md", &mut pages);
    }
    let mut checked = 0;
    for page in pages {
        let text = without_code_blocks(&read(&page)).join("\n");
        for (at, _) in text.match_indices("::") {
            let owner = text[..at].rsplit(is_separator).next().unwrap();
            let member = text[at + 2..].split(is_separator).next().unwrap();
            if !owner.starts_with(char::is_uppercase) || FOREIGN.contains(&owner) {
                continue;
            }

            checked += 1;
            let is_inherited = owner == "Context" && public.contains(&("QueryContext", member));
            assert!(
                is_inherited || public.contains(&(owner, member)),
                "{} names {owner}::{member}, which is not in the public API",
                page.display()
            );
        }
    }
    assert!(checked > 40, "found only {checked} names");
}

#[test]
fn the_page_on_security_names_every_ignored_advisory() {
    let rules = read(&root().join("deny.toml"));
    let page = read(&root().join("docs/operations/security.md"));
    for advisory in rules.split('"').filter(|text| text.starts_with("RUSTSEC-")) {
        assert!(
            page.contains(advisory),
            "docs/operations/security.md does not say why {advisory} does not apply"
        );
    }
}

/// Skips networks.md, whose examples use host names that don't resolve here.
#[test]
fn the_example_configurations_are_valid() {
    for page in [
        "reference/configuration.md",
        "operations/monitoring.md",
        "reference/paper.md",
    ] {
        let text = read(&root().join("docs").join(page));
        let examples: Vec<&str> = text
            .split("```toml\n")
            .skip(1)
            .filter_map(|rest| rest.split("```").next())
            .collect();
        assert!(!examples.is_empty(), "{page} has no example");
        for example in examples {
            if let Err(error) = ClusterConfig::parse(example) {
                panic!("{page}: {error}\n{example}");
            }
        }
    }
}

#[test]
fn the_page_on_tables_quotes_the_ledger() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let page = read(&root.join("docs/guide/tables.md"));
    let ledger = read(&root.join("apps/examples/ledger.rs"));
    let quotes = page
        .split("```rust,ignore\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    for line in quotes.flat_map(str::lines) {
        assert!(ledger.contains(line.trim()), "{line}");
    }
}

#[test]
fn every_relative_link_has_a_target() {
    let root = root();
    let mut documents = Vec::new();
    find_files(&root, "md", &mut documents);
    assert!(
        documents.contains(&root.join("docs/README.md")),
        "{documents:?}"
    );
    // This is rustdoc, whose links name items. `cargo doc` checks them.
    documents.retain(|document| !document.ends_with("framework/hovercraft/src/service.md"));

    let mut broken = Vec::new();
    for document in &documents {
        for link in links(&read(document))
            .iter()
            .filter(|link| !link.contains("://"))
        {
            if !has_target(&root, document, link) {
                broken.push(format!("{}: {link}", document.display()));
            }
        }
    }
    assert!(
        broken.is_empty(),
        "links without a target:\n{}",
        broken.join("\n")
    );
}

/// Comments and messages cite pages as a path with an optional `#heading`, relative to the
/// repository root.
#[test]
fn every_page_that_the_code_cites_has_the_cited_heading() {
    let root = root();
    let mut sources = Vec::new();
    find_files(&root, "rs", &mut sources);

    let mut checked = 0;
    let mut broken = Vec::new();
    for source in &sources {
        for citation in citations(&read(source)) {
            checked += 1;
            if !has_target(&root, &root.join("README.md"), citation) {
                broken.push(format!("{}: {citation}", source.display()));
            }
        }
    }
    assert!(checked > 100, "found only {checked} citations");
    assert!(
        broken.is_empty(),
        "broken citations:\n{}",
        broken.join("\n")
    );
}

#[test]
fn a_citation_ends_before_the_punctuation_that_follows_it() {
    let text = "See docs/README.md. Or (docs/README.md#guide), but not docs/guide.";
    assert_eq!(citations(text), ["docs/README.md", "docs/README.md#guide"]);
}

/// attacks.txt has a paragraph for each row of the page's tables: the attack, and then its tests.
#[test]
fn every_attack_in_the_table_of_attackers_names_its_tests() {
    let page = read(&root().join("docs/operations/security.md"));
    let attacks: Vec<&str> = page
        .lines()
        .filter(|line| line.starts_with("| ") && !line.ends_with("| Because |"))
        .filter_map(|row| row.rsplit("| ").nth(1))
        .map(str::trim)
        .collect();

    let list = read(&root().join("tests/system/suite/attacks.txt"));
    let tests = functions(&root());
    let mut listed = Vec::new();
    for paragraph in list.split("\n\n") {
        let (attack, names) = paragraph.split_once('\n').expect("an attack has a test");
        for name in names.lines().map(str::trim) {
            assert!(tests.contains(name), "there is no test '{name}'");
        }
        listed.push(attack);
    }
    assert_eq!(attacks, listed);
}

#[test]
fn links_and_anchors_are_found_as_github_finds_them() {
    let text = "\
# One: `two` & three
See [a
file](a.md#x) and ![a picture](b.svg \"title\"), not `[code](c.md)`.
```text
# [more code](d.md)
```
## Again
## Again
";
    assert_eq!(links(text), ["a.md#x", "b.svg"]);
    assert_eq!(
        anchors(text),
        ["again", "again-1", "one-two--three"]
            .map(str::to_owned)
            .into()
    );
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

/// Returns the names of all functions under `folder`, including tests.
fn functions(folder: &Path) -> BTreeSet<String> {
    let mut files = Vec::new();
    find_files(folder, "rs", &mut files);

    let mut all = BTreeSet::new();
    for file in files {
        let text = read(&file);
        let names = text
            .split("fn ")
            .skip(1)
            .filter_map(|rest| rest.split(['(', '<']).next());
        all.extend(names.map(str::to_owned));
    }
    all
}

/// Collects the files with `extension` under `directory`, skipping hidden and build directories.
/// Cargo marks the latter with `CACHEDIR.TAG`, unless `target` already existed.
fn find_files(directory: &Path, extension: &str, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("the repository is readable") {
        let entry = entry.expect("the repository is readable");
        let path = entry.path();
        if path.is_dir() {
            let is_hidden = entry.file_name().to_string_lossy().starts_with('.');
            let is_built = ["target", "node_modules"]
                .iter()
                .any(|it| entry.file_name() == *it);
            if !is_hidden && !is_built && !path.join("CACHEDIR.TAG").exists() {
                find_files(&path, extension, files);
            }
        } else if path.extension().is_some_and(|found| found == extension) {
            files.push(path);
        }
    }
}

/// Returns whether a relative link resolves to a file in the repository, including its anchor.
fn has_target(root: &Path, document: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let file = if file.is_empty() {
        document.to_owned()
    } else {
        document
            .parent()
            .expect("a file is in a directory")
            .join(file)
    };
    let Ok(file) = file.canonicalize() else {
        return false;
    };
    file.starts_with(root) && (anchor.is_empty() || anchors(&read(&file)).contains(anchor))
}

fn citations(text: &str) -> Vec<&str> {
    text.split(|c: char| !c.is_alphanumeric() && !"/.#-_".contains(c))
        .filter_map(|word| Some(word[word.find("docs/")?..].trim_end_matches('.')))
        .filter(|path| path.contains(".md"))
        .collect()
}

/// Returns the targets of all inline links and images.
fn links(text: &str) -> Vec<String> {
    let text = without_code_blocks(text).join("\n");
    let mut links = Vec::new();
    // A code span does not extend beyond its paragraph.
    for paragraph in text.split("\n\n") {
        let prose: String = paragraph.split('`').step_by(2).collect();
        for after in prose.split("](").skip(1) {
            let target = after
                .split([')', ' '])
                .next()
                .expect("`split` returns at least one part");
            links.push(target.to_owned());
        }
    }
    links
}

/// Derives heading anchors the way GitHub does.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut times: BTreeMap<String, usize> = BTreeMap::new();
    let headings = without_code_blocks(text)
        .into_iter()
        .filter(|line| line.starts_with('#'));
    let anchors = headings.map(|heading| {
        let heading = heading
            .trim_start_matches('#')
            .trim()
            .to_lowercase()
            .replace(' ', "-");
        let anchor: String = heading
            .chars()
            .filter(|c| c.is_alphanumeric() || "-_".contains(*c))
            .collect();
        let before = times.entry(anchor.clone()).or_default();
        *before += 1;
        if *before == 1 {
            anchor
        } else {
            format!("{anchor}-{}", *before - 1)
        }
    });
    anchors.collect()
}

fn without_code_blocks(text: &str) -> Vec<&str> {
    let mut is_code = false;
    let lines = text.lines().filter(|line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    });
    lines.collect()
}
