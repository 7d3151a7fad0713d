//! Generates `waiting()` and `watch()` for the typed clients.
//!
//! The reads after `watch()` have other return types, and need a struct of their own. On the client
//! itself, they would make a path such as `ShopClient::outbox` ambiguous.

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::Ident;

use crate::block::Block;
use crate::clients::stubs;
use crate::messages::parameters;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flavor {
    Blocking,
    Async,
}

pub(crate) fn generate(block: &Block, client: &Ident, flavor: Flavor) -> TokenStream {
    let state = block.state();
    let allow = block.allowed_lints();
    let root = block.root();
    let link = root.link();
    let methods = quote!(#root::methods);
    let (stream, bound, receiver, lent, lend) = match flavor {
        Flavor::Blocking => (
            format_ident!("Watch"),
            quote!(#methods::Channel<#state>),
            quote!(&mut self),
            quote!(&mut __C),
            quote!(&mut self.0),
        ),
        Flavor::Async => (
            format_ident!("AsyncWatch"),
            quote!(#methods::AsyncChannel<#state> + ::core::clone::Clone),
            quote!(&self),
            quote!(__C),
            quote!(::core::clone::Clone::clone(&self.0)),
        ),
    };

    let watch = format_ident!("{client}Watch");
    let (reads, _) = stubs(block, |method, request, unwrap| {
        let name = method.ident();
        let parameters = parameters(method);
        let output = method.output();
        quote! {
            pub fn #name(self, #parameters) -> #methods::#stream<__C, #state, #output> {
                #methods::#stream::new(self.0, #request, |__reply| #unwrap)
            }
        }
    });

    // A method of the service wins, and `from` still leads to ours.
    let waiting_method = (!block.has_method("waiting")).then(|| {
        let doc = format!(
            "Returns a client whose reads return once they have news. See \
             [`Waiting`]({link}::methods::Waiting)."
        );
        quote! {
            #[doc = #doc]
            pub fn waiting(#receiver) -> #client<#methods::Waiting<#lent>> {
                #client(#methods::Waiting::new(#lend))
            }
        }
    });
    let watch_method = (!block.has_method("watch")).then(|| {
        let doc = format!(
            "Returns the reads as streams of their latest result. See \
             [`Watch`]({link}::methods::Watch)."
        );
        quote! {
            #[doc = #doc]
            pub fn watch(#receiver) -> #watch<#lent> {
                #watch(#lend)
            }
        }
    });

    let doc = format!(
        "The reads of `{}`, each as a [`{stream}`]({link}::methods::{stream}).",
        block.name()
    );
    quote! {
        /// # Subscriptions
        #allow
        impl<__C: #bound> #client<__C> {
            #waiting_method
            #watch_method
        }

        #[doc = #doc]
        #allow
        #[derive(::core::fmt::Debug)]
        pub struct #watch<__C>(__C);

        impl<__C> ::core::convert::From<__C> for #watch<__C> {
            fn from(channel: __C) -> Self {
                Self(channel)
            }
        }

        #allow
        impl<__C> #watch<__C> { #(#reads)* }
    }
}
