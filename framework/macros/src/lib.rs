//! The `#[hovercraft::service]` attribute, which turns an `impl` block into a replicated service.
//!
//! `block` parses the user's code into the types of `method`. From those, `messages` generates the
//! request and reply enums, `dispatch` the `Service` implementation, and `clients` the typed
//! clients. The `hovercraft` crate documents the attribute, and has what the generated code calls.

#![forbid(unsafe_code)]

mod block;
mod clients;
mod companion;
mod dispatch;
mod messages;
mod method;

use quote::quote;

use crate::block::Block;

#[expect(
    missing_docs,
    reason = "rustdoc would append it to that of the re-export"
)]
#[proc_macro_attribute]
pub fn service(
    arguments: proc_macro::TokenStream,
    item: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    let block = match Block::parse(arguments.into(), item.into()) {
        Ok(block) => block,
        Err(error) => return error.into_compile_error().into(),
    };

    // The rest is generated even if a method is invalid, so that its error is the only one.
    let errors = block.errors().iter().map(syn::Error::to_compile_error);
    let inherent = block.inherent();
    let messages = messages::generate(&block);
    let service = dispatch::generate(&block);
    let clients = clients::generate(&block);
    quote! {
        #(#errors)*
        #[allow(unreachable_pub)]
        #inherent
        #messages
        #service
        #clients
    }
    .into()
}
