//! The `#[hovercraft::service]` attribute, which turns an `impl` block into a replicated service.
//!
//! Once `conditions` has resolved every `cfg`, `block` parses the user's code into the types of
//! `method`. From those, `messages` generates the request and reply enums, `dispatch` the `Service`
//! implementation, and `clients` the typed clients. `marks` and `transactions` adapt the user's
//! functions to the rollback. The `hovercraft` crate documents the attribute, and has what the
//! generated code calls.

#![forbid(unsafe_code)]

mod block;
mod clients;
mod companion;
mod conditions;
mod determinism;
mod dispatch;
mod lints;
mod marks;
mod messages;
mod method;
mod root;
mod subscriptions;
mod transactions;
mod types;

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Error, Item, Result};

use crate::block::Block;
use crate::root::Root;

#[expect(
    missing_docs,
    reason = "rustdoc would append it to that of the re-export"
)]
#[proc_macro_attribute]
pub fn service(
    arguments: proc_macro::TokenStream,
    item: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    let expanded = expand(arguments.into(), item.into());
    expanded.unwrap_or_else(Error::into_compile_error).into()
}

fn expand(arguments: TokenStream, item: TokenStream) -> Result<TokenStream> {
    let root = Root::parse(arguments.clone())?;
    let source = match syn::parse2(item.clone()) {
        Ok(Item::Impl(block)) if block.trait_.is_none() => block,
        // An IDE completes half-typed code only if the item is still there.
        Err(error) => return Ok(TokenStream::from_iter([item, error.into_compile_error()])),
        Ok(other) => {
            let message = "`#[service]` belongs on the state's own `impl` block";
            return Err(Error::new_spanned(other, message));
        }
    };
    if let Some(copies) = conditions::split(&source, &quote!(#[#root::service(#arguments)])) {
        return Ok(copies);
    }

    // The rest is generated even if a method is invalid, so that its error is the only one.
    let block = Block::parse(source, root)?;
    let errors = block.errors().iter().map(Error::to_compile_error);
    let inherent = block.inherent();
    let messages = messages::generate(&block);
    let service = dispatch::generate(&block);
    let clients = clients::generate(&block);
    Ok(quote! {
        #(#errors)*
        // We require `pub` on the methods even if the state is private.
        #[allow(unreachable_pub)]
        #inherent
        #messages
        #service
        #clients
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_with_a_syntax_error_is_kept() {
        let item = quote!(impl Shop { pub fn count(&self) -> u64 { self. } });
        let expanded = expand(quote!(), item.clone()).unwrap().to_string();
        assert!(expanded.starts_with(&item.to_string()), "{expanded}");
        assert!(expanded.contains("compile_error"), "{expanded}");
    }

    /// The `hovercraft` crate's tests can't check this, because there the name always resolves.
    #[test]
    fn with_another_path_the_generated_code_never_names_the_crate() {
        let expand_block = |items| {
            let expanded = expand(quote!(crate = "sdk::smr"), quote!(impl Shop { #items }));
            let expanded = expanded.unwrap().to_string();
            assert!(!expanded.contains("compile_error"), "{expanded}");
            assert!(!expanded.contains("hovercraft"), "{expanded}");
            expanded
        };

        let plain = expand_block(quote! {
            pub fn count(&self, item: &str, #[since(2)] shelf: u8, _: &QueryContext) -> u64 {}

            pub fn sell(&mut self, context: &mut sdk::smr::Context) {
                self.sold += 1;
                context.transaction(self, |shop, _| shop.pay());
            }
        });
        assert!(plain.contains("restoring_transaction"), "{plain}");

        let conditional = expand_block(quote!(
            #[cfg(test)]
            pub fn count(&self) {}
        ));
        assert_eq!(conditional.matches(r#"crate = "sdk::smr""#).count(), 2);
    }

    #[test]
    fn other_arguments_are_refused() {
        for arguments in [
            quote!(name = "shop"),
            quote!(crate),
            quote!(crate = smr),
            quote!(crate = "not a path"),
            quote!(crate = "one", crate = "two"),
        ] {
            assert!(Root::parse(arguments.clone()).is_err(), "{arguments}");
        }
    }
}
