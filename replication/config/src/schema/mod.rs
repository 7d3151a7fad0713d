//! The declaration of the fields of the configuration file, and all that is derived from it.
//!
//! [`section!`] declares name, type, default, range and help of each field once. It generates the
//! struct that serde parses, its defaults, and a list of [`Field`]s. The check of ranges, the check
//! for unknown fields, the written file and the tables of `docs/reference/configuration.md` use
//! that list.

use std::fmt::Display;
use std::ops::RangeInclusive;

use toml::Value;

use super::error::Problem;

/// Declares a table of the configuration file as a struct.
///
/// A field is written as `pub name: Type = default`, followed by any of these, in this order:
///
/// - `range min..=max`: the permitted numbers. The bounds can use other fields through the name
///   after `as`.
/// - `read "path"`: the function that parses the value, if serde's own does not.
/// - `see "page.md#anchor"`: the page that explains the field, relative to `docs/reference`.
/// - `common true`: the field is one of the few that a newcomer sees first.
///
/// The doc comment of a field is its help for operators. A block after `with` adds members that are
/// not fields of this table, such as nested tables.
///
/// `via Name` also declares a private twin of the struct that serde fills directly, for a section
/// whose own `Deserialize` does more than that.
macro_rules! section {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $Section:ident as $this:ident $(via $Twin:ident)? {
            $(
                $(#[doc = $help:literal])+
                $field_visibility:vis $name:ident: $Type:ty = $default:expr
                $(, range $range:expr)? $(, read $read:literal)? $(, see $link:literal)? $(, common $common:literal)?;
            )*
        }
        $(with {
            $($(#[$member_attribute:meta])* pub $member:ident: $Member:ty = $member_default:expr;)*
        })?
    ) => {
        #[derive(Clone, PartialEq, Debug, serde::Serialize, serde::Deserialize)]
        $(#[$attribute])*
        #[serde(default, deny_unknown_fields)]
        $visibility struct $Section {
            $($(#[doc = $help])+ $(#[serde(deserialize_with = $read)])? $field_visibility $name: $Type,)*
            $($($(#[$member_attribute])* pub $member: $Member,)*)?
        }

        $crate::schema::twin! {
            [$($Twin)?] $Section {
                $($(#[serde(deserialize_with = $read)])? $name: $Type,)*
                $($($(#[$member_attribute])* $member: $Member,)*)?
            }
        }

        impl Default for $Section {
            fn default() -> Self {
                Self { $($name: $default,)* $($($member: $member_default,)*)? }
            }
        }

        impl $Section {
            /// Returns a description of each field in this section of the configuration. The
            /// permitted ranges are computed from the section's current values.
            pub(super) fn fields(&self) -> Vec<$crate::schema::Field> {
                let $this = self;
                vec![$(
                    $crate::schema::Field::new(stringify!($name), &[$($help),+])
                        $(.within($this.$name, $range))? $(.see($link))? $(.common($common))?
                ),*]
            }
        }
    };
}
pub(super) use section;

/// Declares the twin of a [`section!`], if it has one.
macro_rules! twin {
    ([] $($section:tt)*) => {};
    ([$Twin:ident] $Section:ident { $($(#[$attribute:meta])* $name:ident: $Type:ty,)* }) => {
        /// The fields as they are written, before any check.
        #[derive(serde::Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub(crate) struct $Twin {
            $($(#[$attribute])* $name: $Type,)*
        }

        impl Default for $Twin {
            fn default() -> Self {
                let $Section { $($name),* } = $Section::default();
                Self { $($name),* }
            }
        }

        impl $Twin {
            fn into_section(self) -> $Section {
                $Section { $($name: self.$name),* }
            }
        }
    };
}
pub(super) use twin;

/// The description of one field of the configuration file.
pub(super) struct Field {
    name: &'static str,
    /// Lines of the doc comment, each with its leading space.
    help: &'static [&'static str],
    link: Option<&'static str>,
    is_common: bool,
    /// The permitted numbers, as "1 to 255".
    range: Option<String>,
    /// The field's current value, if it is outside the permitted range.
    violation: Option<String>,
}

impl Field {
    pub(super) fn new(name: &'static str, help: &'static [&'static str]) -> Self {
        Self {
            name,
            help,
            link: None,
            is_common: false,
            range: None,
            violation: None,
        }
    }

    /// Adds the permitted range, and compares `value` with it. An unset value is always permitted.
    pub(super) fn within<T: PartialOrd + Display>(
        self,
        value: impl Into<Option<T>>,
        range: RangeInclusive<T>,
    ) -> Self {
        let violation = value
            .into()
            .filter(|value| !range.contains(value))
            .map(|value| value.to_string());
        Self {
            range: Some(format!("{} to {}", range.start(), range.end())),
            violation,
            ..self
        }
    }

    /// Adds the page that explains the field.
    pub(super) fn see(self, link: &'static str) -> Self {
        Self {
            link: Some(link),
            ..self
        }
    }

    /// Sets whether this configuration field is a common one. Common fields appear on the first
    /// page of the configuration's documentation, and in every generated configuration file.
    pub(super) fn common(self, is_common: bool) -> Self {
        Self { is_common, ..self }
    }

    /// Returns the help as one line.
    fn help(&self) -> String {
        self.help.concat().trim_start().to_owned()
    }
}

/// The description of one table of the configuration file.
pub(super) struct Section {
    /// Name of the TOML table. It is empty for the fields at the top of the file.
    name: &'static str,
    /// Position in the list, for a table that the file repeats, such as `[[nodes]]`.
    index: Option<usize>,
    fields: Vec<Field>,
}

impl Section {
    /// Describes the table `[name]`, or with an empty name the top of the file.
    pub(super) fn new(name: &'static str, fields: Vec<Field>) -> Self {
        Self {
            name,
            index: None,
            fields,
        }
    }

    /// Creates the description of element `index` in the TOML array of tables `[[name]]`.
    pub(super) fn element(name: &'static str, index: usize, fields: Vec<Field>) -> Self {
        Self {
            name,
            index: Some(index),
            fields,
        }
    }

    /// Name of the table. It is empty for the top of the file.
    pub(super) fn name(&self) -> &'static str {
        self.name
    }

    /// Names of the table's fields.
    pub(super) fn field_names(&self) -> impl Iterator<Item = &'static str> {
        self.fields.iter().map(|field| field.name)
    }

    /// Returns an error for the first number that is outside its range.
    pub(super) fn check_ranges(&self) -> Result<(), Problem> {
        for field in &self.fields {
            if let (Some(value), Some(range)) = (field.violation.clone(), field.range.clone()) {
                let path = match (self.name, self.index) {
                    ("", _) => field.name.to_owned(),
                    (name, None) => format!("{name}.{}", field.name),
                    (name, Some(index)) => format!("{name}[{index}].{}", field.name),
                };
                return Err(Problem::OutOfRange {
                    field: path,
                    value,
                    range,
                    help: field.help(),
                });
            }
        }
        Ok(())
    }

    /// Returns the value of a field in `file`, a whole configuration.
    fn value<'a>(&self, field: &Field, file: &'a Value) -> Option<&'a Value> {
        let table = if self.name.is_empty() {
            file
        } else {
            file.get(self.name)?
        };
        self.index
            .map_or(Some(table), |index| table.get(index))?
            .get(field.name)
    }

    /// Returns this table of the configuration `file` as TOML, or nothing if it would be empty.
    ///
    /// A common field always appears, below its help, and as a comment if it is unset or false. Any
    /// other field appears only if it differs from `defaults`. Only the first table of a list has
    /// comments.
    pub(super) fn write(&self, file: &Value, defaults: &Value) -> String {
        let mut lines = String::new();
        for field in &self.fields {
            let name = field.name;
            let value = self.value(field, file);
            let is_on_by_default =
                self.value(field, defaults).and_then(Value::as_bool) == Some(true);
            let is_set = |value: &&Value| {
                (value.as_bool() != Some(false) || is_on_by_default)
                    && !value.as_array().is_some_and(Vec::is_empty)
            };
            let is_explained = field.is_common && self.index.is_none_or(|index| index == 0);
            if is_explained {
                lines.extend(field.help.iter().map(|line| format!("#{line}\n")));
                lines.extend(field.link.map(|link| format!("# See {link}.\n")));
            }
            lines += &match value.filter(is_set) {
                Some(set) if field.is_common || value != self.value(field, defaults) => {
                    format!("{name} = {set}\n")
                }
                None if is_explained => format!(
                    "# {name} = {}\n",
                    value.map_or("...".to_owned(), Value::to_string)
                ),
                _ => continue,
            };
        }
        match (self.name, self.index) {
            (name, _) if name.is_empty() || lines.is_empty() => lines,
            (name, None) => format!("\n[{name}]\n{lines}"),
            (name, Some(_)) => format!("\n[[{name}]]\n{lines}"),
        }
    }
}

#[cfg(test)]
mod tests;
