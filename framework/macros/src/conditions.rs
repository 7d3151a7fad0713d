//! Resolves `#[cfg]` and `#[cfg_attr]` inside the block, before anything else looks at it.
//!
//! An attribute macro receives them unevaluated, and can't evaluate them. Copying them to the
//! generated code wouldn't do, because they decide the positions of variants and may hide our own
//! attributes. So we emit the block once for each outcome of one condition, under that condition
//! and our attribute. rustc expands only the copy that applies, which settles the next condition.

use proc_macro2::{TokenStream, TokenTree};
use quote::quote;
use syn::parse::Parser as _;
use syn::punctuated::Punctuated;
use syn::{Attribute, FnArg, ImplItem, ItemImpl, Meta, Token};

/// Returns the two copies of `block`, each with our `attribute`, or `None` if it has no conditions
/// left.
pub(crate) fn split(block: &ItemImpl, attribute: &TokenStream) -> Option<TokenStream> {
    let mut first = None;
    retain(&mut block.clone(), |attributes| {
        first = first.take().or_else(|| attributes.iter().find_map(parse));
        true
    });
    let predicate = first?.predicate;

    let [with, without] = [true, false].map(|holds| {
        let mut block = block.clone();
        retain(&mut block, |it| assume(it, &predicate.to_string(), holds));
        block
    });
    Some(quote! {
        #[cfg(#predicate)]
        #attribute
        #with

        #[cfg(not(#predicate))]
        #attribute
        #without
    })
}

struct Condition {
    predicate: TokenStream,
    /// What a `cfg_attr` adds, or `None` for a `cfg`.
    attributes: Option<Punctuated<Meta, Token![,]>>,
}

/// Also returns `None` for a malformed condition, which rustc reports.
fn parse(attribute: &Attribute) -> Option<Condition> {
    let list = attribute.meta.require_list().ok()?;
    let mut tokens = list.tokens.clone().into_iter();
    let is_comma = |it: &TokenTree| matches!(it, TokenTree::Punct(it) if it.as_char() == ',');
    let predicate: TokenStream = tokens.by_ref().take_while(|it| !is_comma(it)).collect();
    let rest: TokenStream = tokens.collect();

    let attributes = match list.path.get_ident()?.to_string().as_str() {
        _ if predicate.is_empty() => return None,
        "cfg" if rest.is_empty() => None,
        "cfg_attr" => Some(Punctuated::parse_terminated.parse2(rest).ok()?),
        _ => return None,
    };
    Some(Condition {
        predicate,
        attributes,
    })
}

/// Resolves the conditions with this `predicate`, and returns whether their owner stays.
fn assume(attributes: &mut Vec<Attribute>, predicate: &str, holds: bool) -> bool {
    for attribute in std::mem::take(attributes) {
        let condition = parse(&attribute).filter(|it| it.predicate.to_string() == predicate);
        match condition.map(|it| it.attributes) {
            None => attributes.push(attribute),
            Some(None) if !holds => return false,
            Some(Some(added)) if holds => {
                let with_meta = |meta| Attribute { meta, ..attribute };
                attributes.extend(added.into_iter().map(with_meta));
            }
            Some(_) => {}
        }
    }
    true
}

/// Keeps the items and parameters for whose attributes `keep` returns true.
fn retain(block: &mut ItemImpl, mut keep: impl FnMut(&mut Vec<Attribute>) -> bool) {
    block.items.retain_mut(|item| match item {
        ImplItem::Const(item) => keep(&mut item.attrs),
        ImplItem::Type(item) => keep(&mut item.attrs),
        ImplItem::Fn(function) => {
            let stays = keep(&mut function.attrs);
            for mut input in std::mem::take(&mut function.sig.inputs) {
                let attributes = match &mut input {
                    FnArg::Receiver(this) => &mut this.attrs,
                    FnArg::Typed(parameter) => &mut parameter.attrs,
                };
                if keep(attributes) {
                    function.sig.inputs.push(input);
                }
            }
            stays
        }
        _ => true,
    });
}
