//! Refuses the system clock and random numbers in code that every replica executes.
//!
//! A macro sees only names, so this catches the usual spellings, and only inside the block. The
//! replicas' comparison of their states catches the rest.

use proc_macro2::{Delimiter, Ident, TokenStream, TokenTree};
use quote::ToTokens as _;
use syn::{Error, ImplItem, ItemImpl, Visibility};

use crate::method::is_write;

const WALL_CLOCK: &str = "`context.wall_clock()`";
const LOG_TIME: &str = "`context.now()`";
const SEED: &str = "`context.random()`";
const ID: &str = "`context.new_id()`";

/// The last two segments of a path, and what to use instead. `*` matches any name, and an empty
/// first segment matches a call of an imported function.
const REFUSED: [(&str, &[&str], &str); 17] = [
    ("SystemTime", &["now"], WALL_CLOCK),
    ("Utc", &["now", "today"], WALL_CLOCK),
    ("Local", &["now", "today"], WALL_CLOCK),
    ("OffsetDateTime", &["now_utc", "now_local"], WALL_CLOCK),
    ("UtcDateTime", &["now"], WALL_CLOCK),
    ("Timestamp", &["now"], WALL_CLOCK),
    ("Zoned", &["now"], WALL_CLOCK),
    // Our own `Instant` has no such function.
    ("Instant", &["now"], LOG_TIME),
    ("Uuid", &["new_v4", "now_v1", "now_v6", "now_v7"], ID),
    ("Ulid", &["new"], ID),
    ("rand", &["rng", "thread_rng", "make_rng", "fill"], SEED),
    ("rand", &["random", "random_range", "random_bool"], SEED),
    ("rand", &["random_iter", "random_ratio"], SEED),
    ("getrandom", &["*"], SEED),
    ("RandomState", &["new"], SEED),
    ("*", &["from_entropy", "from_os_rng"], SEED),
    ("", &["thread_rng"], SEED),
];

/// Returns an error for each such call in a write, a callback that changes the state, or a
/// migration.
///
/// A private helper counts if it takes `&mut self`. The others may serve only reads.
pub(crate) fn check(block: &ItemImpl) -> Vec<Error> {
    let mut errors = Vec::new();
    for item in &block.items {
        if let ImplItem::Fn(function) = item {
            let is_migration =
                function.sig.ident == "migration" && matches!(function.vis, Visibility::Inherited);
            if is_write(&function.sig) || is_migration {
                scan(function.block.to_token_stream(), &mut errors);
            }
        }
    }
    errors
}

/// Looks at tokens rather than expressions, to see into the arguments of macros as well.
fn scan(tokens: TokenStream, errors: &mut Vec<Error>) {
    let tokens = Vec::from_iter(tokens);
    for (position, token) in tokens.iter().enumerate() {
        let (before, after) = (&tokens[..position], &tokens[position + 1..]);
        match token {
            TokenTree::Group(group) if !is_allowed(before) => scan(group.stream(), errors),
            TokenTree::Ident(name) if !is_allowed(before) => {
                errors.extend(refusal(before, name, after));
            }
            _ => {}
        }
    }
}

/// Whether the current statement starts with `#[allow(clippy::disallowed_methods)]` or the like,
/// which is also how a project's `clippy.toml` is overruled.
fn is_allowed(before: &[TokenTree]) -> bool {
    let mut statement = before.iter().rev().take_while(|token| match token {
        TokenTree::Group(group) => group.delimiter() != Delimiter::Brace,
        other => !is_punct(other, ';'),
    });
    statement.any(|token| {
        matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Bracket
            && group.to_string().contains("disallowed_methods"))
    })
}

fn refusal(before: &[TokenTree], name: &Ident, after: &[TokenTree]) -> Option<Error> {
    let owner = match before {
        [.., TokenTree::Ident(owner), a, b] if is_punct(a, ':') && is_punct(b, ':') => {
            owner.to_string()
        }
        [.., dot] if is_punct(dot, '.') => return None,
        _ if matches!(after, [TokenTree::Group(_), ..]) => String::new(),
        _ => return None,
    };

    // With an argument, this is the user's own function, which probably takes the context.
    if name == "now" && matches!(after, [TokenTree::Group(it), ..] if !it.stream().is_empty()) {
        return None;
    }

    let (_, _, remedy) = REFUSED.iter().find(|(first, names, _)| {
        (*first == owner || (*first == "*" && !owner.is_empty()))
            && names.iter().any(|it| name == it || *it == "*")
    })?;
    let path = format!("{owner}::{name}");
    let message = format!(
        "`{}` gives each replica a different value; use {remedy}. If the value can't affect the \
         state or the result, put `#[allow(clippy::disallowed_methods)]` on this statement",
        path.trim_start_matches(':')
    );
    Some(Error::new(name.span(), message))
}

fn is_punct(token: &TokenTree, expected: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == expected)
}
