//! `hovercraft new`: creates a small project as a starting point for the user's own service.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use hovercraft::command::{Failure, say};
use hovercraft_config::trusted;
use hovercraft_template::{FILES, MAIN};

/// Create a project with a replicated service of your own.
///
/// The project has a service with typed requests, its tests, and a program with all commands that
/// `hovercraft` has. It depends on the version of HovercRaft that this program has.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft new book\n  hovercraft new book --from-path \
                  ../hovercraft"
)]
pub(super) struct Args {
    /// Name of the project and of its program: lower-case letters, digits, `-` and `_`.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Directory of the project [default: a new one with its name].
    #[arg(long, value_name = "DIRECTORY")]
    path: Option<PathBuf>,
    /// Depend on this checkout of HovercRaft, and not on the package from the registry.
    #[arg(long, value_name = "DIRECTORY")]
    from_path: Option<PathBuf>,
}

pub(super) fn run(args: Args) -> Result<ExitCode, Failure> {
    let dependency = dependency(args.from_path.as_deref())?;
    let path = args.path.unwrap_or_else(|| args.name.clone().into());
    let cannot = |what: &Path, error: std::io::Error| {
        Failure::new(format!("cannot write {}: {error}", what.display()))
    };
    if fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(
            Failure::usage(format!("{} exists and is not empty", path.display()))
                .todo("Choose another name, or another directory with --path DIRECTORY."),
        );
    }
    for (name, text) in FILES {
        let file = path.join(name);
        let directory = file.parent().unwrap_or(&path);
        trusted::create_directory(directory).map_err(|error| cannot(directory, error))?;
        trusted::write(&file, fill(text, &args.name, &dependency))
            .map_err(|error| cannot(&file, error))?;
    }
    say(format_args!(
        "{}",
        next_steps(&path, args.from_path.as_deref())
    ));
    Ok(ExitCode::SUCCESS)
}

/// Says how to run the new project at `path`, which depends on `checkout` or on the registry.
fn next_steps(path: &Path, checkout: Option<&Path>) -> String {
    let path = path.display();
    let commands = format!("  cd {path}\n  cargo run -- up");
    if checkout.is_some() {
        return format!("created {path}; start with:\n\n{commands}");
    }
    format!(
        "created {path}\n\nHovercRaft is not published yet, so Cargo cannot download it, and the \
         project does not build as it is.\nCreate it with --from-path CHECKOUT instead, or change \
         the dependency in {path}/Cargo.toml to:\n\n  hovercraft = {{ path = \
         \"CHECKOUT/framework/hovercraft\" }}\n\nThen start with:\n\n{commands}"
    )
}

/// The value of the dependency `hovercraft` in the manifest: a version, or a path in `checkout`.
fn dependency(checkout: Option<&Path>) -> Result<String, Failure> {
    let Some(checkout) = checkout else {
        return Ok(concat!('"', env!("CARGO_PKG_VERSION"), '"').to_owned());
    };
    let path = checkout.join("framework/hovercraft");
    let found = path
        .canonicalize()
        .ok()
        .filter(|path| path.join("Cargo.toml").is_file());
    let found = found.as_deref().and_then(Path::to_str).ok_or_else(|| {
        Failure::usage(format!("there is no HovercRaft at {}", path.display()))
            .todo("Give --from-path the root directory of a checkout.")
    })?;
    Ok(format!(
        "{{ path = \"{}\" }}",
        found.replace('\\', "\\\\").replace('"', "\\\"")
    ))
}

/// Returns the template `text` with its placeholders filled in: `name` for the project's name, and
/// `dependency` for the Cargo dependency on HovercRaft.
fn fill(text: &str, name: &str, dependency: &str) -> String {
    text.replace("book", name)
        .replace("Book", &type_name(name))
        .replace("{hovercraft}", dependency)
}

/// Name of the service's type: `order-book` becomes `OrderBook`.
fn type_name(name: &str) -> String {
    let words = name.split(['-', '_']).map(|word| {
        let (first, rest) = word.split_at_checked(1).unwrap_or(("", ""));
        first.to_ascii_uppercase() + rest
    });
    words.collect()
}

/// Packages with these names would hide crates of the Rust toolchain.
const RESERVED: [&str; 5] = ["alloc", "core", "proc-macro", "std", "test"];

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
    let type_name = type_name(text);
    let is_taken = MAIN
        .split(|c: char| !c.is_ascii_alphanumeric())
        .any(|word| word == type_name && word != "Book");
    if is_taken || RESERVED.contains(&text.replace('_', "-").as_str()) {
        return Err(
            "the project uses this name for something else; choose one such as my-service"
                .to_owned(),
        );
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_project_has_the_name_everywhere() {
        for (_, text) in FILES {
            let filled = fill(text, "order-shelf", "\"0.1.0\"");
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
        let main = fill(main, "order-shelf", "");
        assert!(
            main.contains("struct OrderShelf(")
                && main.contains("hovercraft::main(\"order-shelf\", OrderShelf::default)")
        );
    }

    #[test]
    fn only_a_project_that_needs_the_registry_gets_a_warning() {
        let project = Path::new("shelf");
        assert!(next_steps(project, None).contains("not published yet"));
        assert!(!next_steps(project, Some(Path::new("checkout"))).contains("published"));
    }

    #[test]
    fn only_names_that_cargo_accepts_are_taken() {
        for right in ["book", "order-book", "x2", "a_b"] {
            assert_eq!(parse_name(right).as_deref(), Ok(right));
        }
        for wrong in [
            "",
            "2x",
            "Book",
            "my book",
            "../x",
            "service",
            "query_context",
            "string",
            "core",
        ] {
            assert!(parse_name(wrong).is_err(), "{wrong}");
        }
        assert_eq!(type_name("order-book_2"), "OrderBook2");
    }
}
