//! `hovercraft new`: creates a starter project.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use hovercraft::command::{Failure, say};
use hovercraft_config::trusted;
use hovercraft_template::{FILES, MAIN};

/// Create a project for your own replicated service.
///
/// The project contains a service with a few methods, its tests, and a binary with the standard
/// `hovercraft` commands. It depends on this version of HovercRaft.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft new book\n  hovercraft new book --from-path \
                  ../hovercraft\n  hovercraft new book --from-git \
                  https://example.com/hovercraft.git"
)]
pub(super) struct Args {
    /// Name of the project and its binary: lowercase letters, digits, `-` and `_`.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Directory to create the project in [default: NAME].
    #[arg(long, value_name = "DIRECTORY")]
    path: Option<PathBuf>,
    /// Depend on this checkout of HovercRaft instead of the published crate.
    #[arg(long, value_name = "DIRECTORY")]
    from_path: Option<PathBuf>,
    /// Depend on this git repository of HovercRaft instead of the published crate. Cargo takes its
    /// default branch, and records the commit in Cargo.lock.
    #[arg(long, value_name = "URL", conflicts_with = "from_path", value_parser = parse_url)]
    from_git: Option<String>,
}

pub(super) fn run(args: Args) -> Result<ExitCode, Failure> {
    let dependency = match (&args.from_path, &args.from_git) {
        (Some(checkout), _) => source_toml("path", &crate_in(checkout)?),
        (_, Some(url)) => source_toml("git", url),
        _ => source_toml("version", env!("CARGO_PKG_VERSION")),
    };
    let path = args.path.unwrap_or_else(|| args.name.clone().into());
    let write_failed = |path: &Path, error: std::io::Error| {
        Failure::new(format!("cannot write {}: {error}", path.display()))
    };

    let is_occupied = fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_some());
    if is_occupied {
        return Err(
            Failure::usage(format!("{} exists and is not empty", path.display()))
                .todo("Choose another name, or another directory with --path DIRECTORY."),
        );
    }

    for (name, text) in FILES {
        let file = path.join(name);
        let directory = file.parent().unwrap_or(&path);
        trusted::create_directory(directory).map_err(|error| write_failed(directory, error))?;
        trusted::write(&file, fill_template(text, &args.name, &dependency))
            .map_err(|error| write_failed(&file, error))?;
    }

    let needs_registry = args.from_path.is_none() && args.from_git.is_none();
    say(next_steps(&path, needs_registry));
    Ok(ExitCode::SUCCESS)
}

fn next_steps(path: &Path, needs_registry: bool) -> String {
    let path = path.display();
    let commands = format!("  cd {path}\n  cargo run -- up");
    if !needs_registry {
        return format!("created {path}; start with:\n\n{commands}");
    }

    format!(
        "created {path}\n\nHovercRaft is not published yet, so Cargo cannot download it, and the \
         project does not build as it is.\nCreate it with --from-git URL or --from-path CHECKOUT \
         instead, or replace the version of `hovercraft` in {path}/Cargo.toml with one of:\n\n  \
         git = \"URL\"\n  path = \"CHECKOUT/framework/hovercraft\"\n\nThen start \
         with:\n\n{commands}"
    )
}

/// The part of a dependency that says where it comes from.
fn source_toml(key: &str, value: &str) -> String {
    format!("{key} = {}", toml::Value::from(value))
}

/// The absolute path of the `hovercraft` crate in `checkout`.
fn crate_in(checkout: &Path) -> Result<String, Failure> {
    let path = checkout.join("framework/hovercraft");
    let absolute = path
        .canonicalize()
        .ok()
        .filter(|path| path.join("Cargo.toml").is_file());
    let absolute = absolute.as_deref().and_then(Path::to_str).ok_or_else(|| {
        Failure::usage(format!("HovercRaft was not found at {}", path.display()))
            .todo("Pass the root directory of a checkout to --from-path.")
    })?;
    Ok(absolute.to_owned())
}

/// Cargo needs a scheme, unlike git, which also takes paths and `user@host:path`.
fn parse_url(text: &str) -> Result<String, &'static str> {
    let is_url = text.split_once("://").is_some_and(|(scheme, rest)| {
        ["https", "http", "ssh", "git", "file"].contains(&scheme) && !rest.is_empty()
    });
    if !is_url || text.contains(char::is_control) {
        return Err(
            "expected a URL such as https://HOST/PATH, ssh://git@HOST/PATH or file:///PATH",
        );
    }
    Ok(text.to_owned())
}

fn fill_template(text: &str, name: &str, dependency: &str) -> String {
    text.replace("book", name)
        .replace("Book", &type_name(name))
        .replace("{hovercraft}", dependency)
}

/// Turns `order-book` into `OrderBook`.
fn type_name(name: &str) -> String {
    let words = name.split(['-', '_']).map(|word| {
        let (first, rest) = word.split_at_checked(1).unwrap_or(("", ""));
        first.to_ascii_uppercase() + rest
    });
    words.collect()
}

/// Package names that would shadow the toolchain's crates.
const RESERVED: [&str; 5] = ["alloc", "core", "proc-macro", "std", "test"];

/// Names that the state can't have: a keyword, and the generated clients' type parameter.
const RESERVED_TYPES: [&str; 2] = ["Self", "C"];

/// The state, and the types that `#[hovercraft::service]` generates for it.
fn defined_types(state: &str) -> [String; 5] {
    [
        state.to_owned(),
        format!("{state}Request"),
        format!("{state}Reply"),
        format!("{state}Client"),
        format!("Async{state}Client"),
    ]
}

fn parse_name(text: &str) -> Result<String, String> {
    let is_valid = text.starts_with(|c: char| c.is_ascii_lowercase())
        && text
            .chars()
            .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '_'));
    if !is_valid {
        return Err(
            "expected a lower-case letter, then lower-case letters, digits, `-` or `_`".to_owned(),
        );
    }

    // `Book` and the types named after it are renamed, so they must not clash with another word in
    // the template.
    let types = defined_types(&type_name(text));
    let is_taken = MAIN
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.contains("Book"))
        .chain(RESERVED_TYPES)
        .any(|word| types.iter().any(|name| name == word));
    if is_taken || RESERVED.contains(&text.replace('_', "-").as_str()) {
        return Err("this name is reserved; choose another, such as my-service".to_owned());
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_project_has_the_name_everywhere() {
        for (_, text) in FILES {
            let filled = fill_template(text, "order-shelf", "version = \"0.1.0\"");
            assert!(
                !filled.to_lowercase().contains("book") && !filled.contains("{hovercraft}"),
                "{filled}"
            );
        }
        let (name, main) = FILES[2];
        assert_eq!(
            (name, main.matches("book").count()),
            ("src/main.rs", 1),
            "a name with a hyphen is no identifier"
        );
        let main = fill_template(main, "order-shelf", "");
        assert!(
            main.contains("struct OrderShelf {")
                && main.contains("OrderShelfClient::from(")
                && main.contains("hovercraft::main(\"order-shelf\", OrderShelf::default)")
        );
    }

    #[test]
    fn only_a_project_that_needs_the_registry_gets_a_warning() {
        let project = Path::new("shelf");
        assert!(next_steps(project, true).contains("not published yet"));
        assert!(!next_steps(project, false).contains("published"));
    }

    #[test]
    fn a_source_stays_text_in_the_manifest() {
        for source in [
            "https://example.com/book/Book.git",
            "file:///a\", path = \"b\\'{hovercraft}",
            "/line\nbreak/\u{7f}é",
        ] {
            let manifest = fill_template(FILES[0].1, "shelf", &source_toml("git", source));
            let manifest: toml::Table = toml::from_str(&manifest).unwrap();
            let expected = toml::Table::from_iter([
                ("git".to_owned(), source.into()),
                ("features".to_owned(), vec!["unified"].into()),
            ]);
            assert_eq!(manifest["dependencies"]["hovercraft"], expected.into());
        }
    }

    #[test]
    fn only_urls_that_cargo_accepts_are_taken() {
        for right in ["https://a/b.git", "ssh://git@a/b", "file:///a b"] {
            assert_eq!(parse_url(right).as_deref(), Ok(right));
        }
        for wrong in ["", "git@a:b.git", "../b", "https://", "https://a/b\n"] {
            assert!(parse_url(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_names_that_cargo_accepts_are_taken() {
        for right in ["book", "order-book", "book-client", "client", "x2", "a_b"] {
            assert_eq!(parse_name(right).as_deref(), Ok(right));
        }
        for wrong in [
            "",
            "2x",
            "Book",
            "my book",
            "../x",
            "harness",
            "not_enough",
            "self",
            "c",
            "string",
            "core",
        ] {
            assert!(parse_name(wrong).is_err(), "{wrong}");
        }
        assert_eq!(type_name("order-book_2"), "OrderBook2");
    }
}
