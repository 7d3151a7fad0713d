//! The functions marked `#[prefetch(…)]` or `#[read_view(…)]`, which accompany the named methods.

use syn::{Attribute, Error, Ident, ImplItemFn, Pat, Result};

use crate::method::{Method, parse_names, typed_parameters};
use crate::types::as_reference;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Prefetch,
    ReadView,
}

pub(crate) struct Companion {
    name: Ident,
    purpose: Purpose,
    methods: Vec<Ident>,
    /// Each borrows the method's argument of the same name.
    parameters: Vec<Ident>,
}

impl Purpose {
    fn of(attribute: &Attribute) -> Option<Self> {
        match attribute.path().get_ident()?.to_string().as_str() {
            "prefetch" => Some(Self::Prefetch),
            "read_view" => Some(Self::ReadView),
            _ => None,
        }
    }
}

impl Companion {
    /// Parses `function` if it is a companion, and removes the attribute that says so.
    pub(crate) fn parse(function: &mut ImplItemFn) -> Option<Result<Self>> {
        let mut attributes = function.attrs.iter().enumerate();
        let (index, purpose) = attributes.find_map(|(at, it)| Some((at, Purpose::of(it)?)))?;
        let attribute = function.attrs.remove(index);
        Some(Self::new(function, purpose, &attribute))
    }

    fn new(function: &ImplItemFn, purpose: Purpose, attribute: &Attribute) -> Result<Self> {
        if matches!(function.vis, syn::Visibility::Public(_)) {
            let message = "put this on a separate private function, and name the method in it";
            return Err(Error::new_spanned(attribute, message));
        }

        let mut parameters = Vec::new();
        for parameter in typed_parameters(&function.sig) {
            let (Pat::Ident(pattern), Some(_)) = (&*parameter.pat, as_reference(&parameter.ty))
            else {
                let message = "this must borrow one of the method's arguments, by its name";
                return Err(Error::new_spanned(parameter, message));
            };
            parameters.push(pattern.ident.clone());
        }

        Ok(Self {
            name: function.sig.ident.clone(),
            purpose,
            methods: parse_names(attribute)?,
            parameters,
        })
    }

    /// Checks the names of the methods and their arguments. `others` are the earlier companions.
    pub(crate) fn check(&self, methods: &[Method], others: &[Self]) -> Result<()> {
        for name in &self.methods {
            let fail = |message: String| Err(Error::new_spanned(name, message));
            let Some(method) = methods.iter().find(|method| method.name() == name) else {
                return fail(format!("this block has no `pub` method `{name}`"));
            };
            if self.purpose == Purpose::ReadView && method.is_write() {
                return fail(format!("`{name}` is a write, and only reads run on views"));
            }
            if let Some(other) = others.iter().find(|it| it.serves(self.purpose, method)) {
                return fail(format!("`{}` already does this for `{name}`", other.name));
            }

            for parameter in &self.parameters {
                if !method.arguments().iter().any(|it| it.name() == parameter) {
                    let message = format!("`{name}` has no argument `{parameter}`");
                    return Err(Error::new_spanned(parameter, message));
                }
            }
        }
        Ok(())
    }

    pub(crate) fn name(&self) -> &Ident {
        &self.name
    }

    pub(crate) fn parameters(&self) -> &[Ident] {
        &self.parameters
    }

    pub(crate) fn serves(&self, purpose: Purpose, method: &Method) -> bool {
        self.purpose == purpose && self.methods.contains(method.name())
    }
}
