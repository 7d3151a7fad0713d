//! What we can tell about a type from its spelling, since a macro can't resolve names.

use proc_macro2::{Group, TokenStream, TokenTree};
use quote::{ToTokens as _, quote};
use syn::{Error, GenericArgument, Path, PathArguments, Result, Type, TypeReference};

use crate::root::Root;

/// Removes parentheses, and the invisible groups in which `macro_rules!` passes a type.
pub(crate) fn peel(ty: &Type) -> &Type {
    match ty {
        Type::Group(group) => peel(&group.elem),
        Type::Paren(parentheses) => peel(&parentheses.elem),
        other => other,
    }
}

pub(crate) fn as_reference(ty: &Type) -> Option<&TypeReference> {
    match peel(ty) {
        Type::Reference(reference) => Some(reference),
        _ => None,
    }
}

pub(crate) fn as_path(ty: &Type) -> Option<&Path> {
    match peel(ty) {
        Type::Path(path) => Some(&path.path),
        _ => None,
    }
}

/// Whether `ty` can only be the context of a write, rather than a user's type called `Context`.
///
/// No argument can be borrowed mutably, so this also recognizes an alias.
pub(crate) fn is_write_context(ty: &Type, root: &Root) -> bool {
    let is_mutable = as_reference(ty).is_some_and(|it| it.mutability.is_some());
    let is_ours = |path: &Path| root.contains(path) || has_lifetime(path);
    is_mutable || reference_to(ty, "Context").is_some_and(is_ours)
}

/// Whether `ty` borrows a type that is called `Context`, without a module.
pub(crate) fn is_plain_context(ty: &Type) -> bool {
    reference_to(ty, "Context").is_some_and(|path| path.segments.len() == 1)
}

/// Whether `ty` is certain to borrow our `Context`, even in a helper, which may take any `&mut`.
pub(crate) fn is_named_context(ty: &Type, root: &Root, imports_context: bool) -> bool {
    reference_to(ty, "Context").is_some_and(|path| root.contains(path))
        || (imports_context && is_plain_context(ty))
}

/// Whether `ty` is spelled like the context of a read. rustc checks that it is.
pub(crate) fn is_read_context(ty: &Type, root: &Root) -> bool {
    reference_to(ty, "QueryContext").is_some() && !is_write_context(ty, root)
}

/// Returns the path of the type that `ty` borrows, if its last segment is `name`.
fn reference_to<'a>(ty: &'a Type, name: &str) -> Option<&'a Path> {
    let path = as_path(&as_reference(ty)?.elem)?;
    (path.segments.last()?.ident == name).then_some(path)
}

fn has_lifetime(path: &Path) -> bool {
    path.segments.iter().any(|segment| {
        matches!(&segment.arguments, PathArguments::AngleBracketed(list)
            if matches!(list.args.first(), Some(GenericArgument::Lifetime(_))))
    })
}

/// Returns `ty` for use in messages and clients, where `Self` is no longer the `state`.
///
/// Rejects types that can't be part of a message, which rustc would report inside generated code.
pub(crate) fn in_message(ty: &Type, state: &Type) -> Result<Type> {
    syn::parse2(convert(peel(ty).to_token_stream(), state)?)
}

fn convert(tokens: TokenStream, state: &Type) -> Result<TokenStream> {
    const BORROWS: &str = "this value is sent over the network, so it can't borrow; use an owned \
                           type such as `String` or `Vec`";

    let mut converted = TokenStream::new();
    let mut tokens = tokens.into_iter().peekable();
    while let Some(token) = tokens.next() {
        let mut precedes = |text| tokens.peek().is_some_and(|next| next.to_string() == text);
        let fail = |message| Err(Error::new(token.span(), message));
        converted.extend(match &token {
            TokenTree::Group(group) => {
                let mut copy = Group::new(group.delimiter(), convert(group.stream(), state)?);
                copy.set_span(group.span());
                copy.into_token_stream()
            }
            TokenTree::Punct(punct) if punct.as_char() == '&' => return fail(BORROWS),
            TokenTree::Punct(punct) if punct.as_char() == '\'' && !precedes("static") => {
                return fail(BORROWS);
            }
            TokenTree::Ident(name) if name == "impl" || name == "dyn" => {
                return fail("this value is sent over the network, so it needs a concrete type");
            }
            TokenTree::Ident(name) if name == "Self" && precedes(":") => quote!(<#state>),
            TokenTree::Ident(name) if name == "Self" => quote!(#state),
            _ => token.into(),
        });
    }
    Ok(converted)
}
