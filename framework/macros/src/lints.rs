//! Keeps the user's lints away from the generated code, on which the user can't act.
//!
//! An `#[allow]` of our own would be an error in a crate that forbids the lint. But rustc and
//! clippy skip code that comes from another crate's macro, so it is enough to mark the names that
//! we take from the user as ours. The user's types stay theirs, and keep what the user allowed.

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::ext::IdentExt as _;
use syn::spanned::Spanned as _;
use syn::{Attribute, Ident, ImplItem, ItemImpl, parse_quote};

use crate::method::typed_parameters;

/// Returns `name` for use in generated code. Errors still point at the original.
///
/// As a variable, it can't collide with those of the generated code or of serde. It is raw, because
/// it now belongs to our edition, which has keywords that the user's may not.
pub(crate) fn generated(name: &Ident) -> Ident {
    Ident::new_raw(&name.unraw().to_string(), generated_at(name.span()))
}

pub(crate) fn generated_at(span: Span) -> Span {
    Span::mixed_site().located_at(span)
}

/// Returns the attributes for generated items, which repeat the signatures in `block` and call its
/// functions.
pub(crate) fn allowed_in(block: &ItemImpl) -> TokenStream {
    let mut attributes: Vec<_> = block.attrs.iter().collect();
    for item in &block.items {
        if let ImplItem::Fn(function) = item {
            let parameters = typed_parameters(&function.sig).into_iter();
            attributes.extend(&function.attrs);
            attributes.extend(parameters.flat_map(|it| &it.attrs));
        }
    }

    // Unlike most lints, this one also applies to macros.
    let deprecated = attributes
        .iter()
        .find(|it| it.path().is_ident("deprecated"));
    let deprecated =
        deprecated.map(|it| quote_spanned!(generated_at(it.span())=> #[allow(deprecated)]));
    let allowed = attributes.into_iter().filter_map(as_allow);
    quote!(#deprecated #(#allowed)*)
}

/// Copies an `#[allow]` or `#[expect]` as an `#[allow]`, because the lint may not fire again.
pub(crate) fn as_allow(attribute: &Attribute) -> Option<Attribute> {
    let list = attribute.meta.require_list().ok()?;
    if !list.path.is_ident("allow") && !list.path.is_ident("expect") {
        return None;
    }
    let lints = list.tokens.clone().into_iter().map(|mut token| {
        token.set_span(generated_at(token.span()));
        token
    });
    Some(parse_quote!(#[allow(#(#lints)*)]))
}
