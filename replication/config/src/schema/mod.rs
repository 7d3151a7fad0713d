//! [`section!`] declares each field of the configuration file once. Its list of [`Field`]s drives
//! range checks, unknown-field errors, generated files and the tables in
//! `docs/reference/configuration.md`.

use std::fmt::Display;
use std::ops::RangeInclusive;

use toml::Value;

/// A field whose value is outside its declared range.
#[derive(Debug, thiserror::Error)]
#[error("{field} is {value}, but must be from {range}. {help}")]
pub(crate) struct OutOfRange {
    field: String,
    value: String,
    range: String,
    help: String,
}

/// Declares a configuration table as a struct.
///
/// Each field is `pub name: Type = default`, optionally followed by these, in order:
///
/// - `range min..=max`: the valid values. Bounds can refer to other fields via the name after `as`.
/// - `read "path"`: a custom deserializer.
/// - `see "page.md#anchor"`: further reading, relative to `docs/reference`.
/// - `common true`: listed first in the reference, and included in every generated file.
///
/// Doc comments become the help text. A `with` block adds other members, such as nested tables.
///
/// `via Name` also declares a private twin struct with a plain derived `Deserialize`, for a section
/// that customizes its own.
macro_rules! section {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $Section:ident as $this:ident $(via $Twin:ident)? {
            $(
                $(#[doc = $help:literal])+
                $field_visibility:vis $name:ident: $Type:ty = $default:expr
                $(, range $range:expr)?
                $(, read $read:literal)?
                $(, see $link:literal)?
                $(, common $common:literal)?;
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
            $(
                $(#[doc = $help])+
                $(#[serde(deserialize_with = $read)])?
                $field_visibility $name: $Type,
            )*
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

macro_rules! twin {
    ([] $($section:tt)*) => {};
    ([$Twin:ident] $Section:ident { $($(#[$attribute:meta])* $name:ident: $Type:ty,)* }) => {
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

pub(super) struct Field {
    name: &'static str,
    /// Doc comment lines, with their leading spaces.
    help: &'static [&'static str],
    link: Option<&'static str>,
    is_common: bool,
    range: Option<String>,
    out_of_range_value: Option<String>,
}

impl Field {
    pub(super) fn new(name: &'static str, help: &'static [&'static str]) -> Self {
        Self {
            name,
            help,
            link: None,
            is_common: false,
            range: None,
            out_of_range_value: None,
        }
    }

    /// Sets the valid range and checks `value` against it. `None` is always valid.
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
            out_of_range_value: violation,
            ..self
        }
    }

    pub(super) fn see(self, link: &'static str) -> Self {
        Self {
            link: Some(link),
            ..self
        }
    }

    pub(super) fn common(self, is_common: bool) -> Self {
        Self { is_common, ..self }
    }

    fn help(&self) -> String {
        self.help.concat().trim_start().to_owned()
    }
}

pub(super) struct Section {
    name: &'static str,
    /// Position in an array of tables, such as `[[nodes]]`.
    index: Option<usize>,
    fields: Vec<Field>,
}

impl Section {
    pub(super) fn new(name: &'static str, fields: Vec<Field>) -> Self {
        Self {
            name,
            index: None,
            fields,
        }
    }

    pub(super) fn array_element(name: &'static str, index: usize, fields: Vec<Field>) -> Self {
        Self {
            name,
            index: Some(index),
            fields,
        }
    }

    pub(super) fn name(&self) -> &'static str {
        self.name
    }

    pub(super) fn field_names(&self) -> impl Iterator<Item = &'static str> {
        self.fields.iter().map(|field| field.name)
    }

    pub(super) fn check_ranges(&self) -> Result<(), OutOfRange> {
        for field in &self.fields {
            let (Some(value), Some(range)) = (&field.out_of_range_value, &field.range) else {
                continue;
            };

            let path = match (self.name, self.index) {
                ("", _) => field.name.to_owned(),
                (name, None) => format!("{name}.{}", field.name),
                (name, Some(index)) => format!("{name}[{index}].{}", field.name),
            };
            return Err(OutOfRange {
                field: path,
                value: value.clone(),
                range: range.clone(),
                help: field.help(),
            });
        }
        Ok(())
    }

    fn value<'a>(&self, field: &Field, file: &'a Value) -> Option<&'a Value> {
        let mut table = file;
        if !self.name.is_empty() {
            table = table.get(self.name)?;
        }
        if let Some(index) = self.index {
            table = table.get(index)?;
        }
        table.get(field.name)
    }

    /// Renders this table of `file` as TOML, or as nothing if it's empty.
    ///
    /// Common fields always appear with their help, commented out if unset or false. Others appear
    /// only if they differ from `defaults`. In an array, only the first table gets comments.
    pub(super) fn to_toml(&self, file: &Value, defaults: &Value) -> String {
        let mut lines = String::new();
        for field in &self.fields {
            let name = field.name;
            let value = self.value(field, file);
            let default = self.value(field, defaults);
            let is_set = match value {
                None => false,
                Some(Value::Boolean(false)) => default.and_then(Value::as_bool) == Some(true),
                Some(Value::Array(items)) => !items.is_empty(),
                Some(_) => true,
            };

            let is_explained = field.is_common && self.index.is_none_or(|index| index == 0);
            if is_explained {
                lines.extend(field.help.iter().map(|line| format!("#{line}\n")));
                if let Some(link) = field.link {
                    lines += &format!("# See {link}.\n");
                }
            }

            let text = value.map_or("...".to_owned(), Value::to_string);
            if is_set && (field.is_common || value != default) {
                lines += &format!("{name} = {text}\n");
            } else if !is_set && is_explained {
                lines += &format!("# {name} = {text}\n");
            }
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
