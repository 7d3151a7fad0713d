//! Recognizes types by their [`type_name`](std::any::type_name), because serde's data model hides
//! what they are.

const TABLE_MODULE: &str = "hovercraft_core::service::table::";

/// Whether `name` mentions a type that can change behind a shared reference, other than as the key
/// or row of a table.
pub(super) fn mentions_cell(name: &str) -> bool {
    // How deep we are in the type arguments of a table.
    let mut depth = 0;
    name.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_' && c != ':')
        .any(|word| {
            if word.ends_with('<') && (depth > 0 || word.starts_with(TABLE_MODULE)) {
                depth += 1;
            } else if depth > 0 {
                depth -= usize::from(word.ends_with('>'));
            } else {
                return is_cell(word.trim_end_matches(|c: char| !c.is_alphanumeric()));
            }
            false
        })
}

fn is_cell(path: &str) -> bool {
    const MODULES: [&str; 3] = ["core::cell::", "core::sync::", "std::sync::"];
    // Other crates' types. A plain `Cell` is more likely to be part of a grid.
    const NAMES: [&str; 7] = [
        "Mutex",
        "RwLock",
        "RefCell",
        "OnceCell",
        "ArcSwapAny",
        "DashMap",
        "DashSet",
    ];

    let name = path.rsplit("::").next().unwrap_or(path);
    MODULES.iter().any(|module| path.starts_with(module))
        || NAMES.iter().any(|known| name.ends_with(known))
        || name.starts_with("Atomic")
}

/// Returns `HashMap` or `HashSet` if `name` is that type of the standard library or `hashbrown`.
///
/// The hasher doesn't matter. Even with a fixed one, the order depends on the map's history, which
/// a snapshot doesn't preserve.
pub(super) fn hashed_collection(name: &str) -> Option<&'static str> {
    let (path, _) = name.split_once('<')?;
    let (crate_name, _) = path.split_once("::")?;
    let (_, last) = path.rsplit_once("::")?;
    let is_known = ["std", "alloc", "hashbrown"].contains(&crate_name);
    ["HashMap", "HashSet"]
        .into_iter()
        .find(|collection| is_known && last == *collection)
}
