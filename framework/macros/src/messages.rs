//! Generates the request and reply enums.

use proc_macro2::TokenStream;
use quote::{quote, quote_spanned};
use syn::spanned::Spanned as _;

use crate::block::Block;
use crate::lints::generated_at;
use crate::method::{Argument, Form, Method};

/// The generated items are public, because we can't see whether the state is.
pub(crate) fn generate(block: &Block) -> TokenStream {
    let request = block.request();
    let reply = block.reply();
    let name = block.name();
    let request_doc = format!(
        "A call of a method of `{name}`.\n\nThe clients build these for you. Where you need one, \
         such as in a simulation's generator, use the function with the method's name."
    );
    let reply_doc = format!("The result of a method of `{name}`.");

    let requests = block.forms().into_iter().map(request_variant);
    let mut first_forms: Vec<_> = block.methods().iter().map(Method::first_form).collect();
    first_forms.sort_by_cached_key(|form| form.sort_key());
    let replies = first_forms.into_iter().map(reply_variant);
    let constructors = block.methods().iter().map(|it| constructor(block, it));

    let allow = block.allowed_lints();
    let root = block.root();
    let serde = root.serde();
    let derive = quote! {
        #[derive(#root::methods::__private::serde::Serialize)]
        #[derive(#root::methods::__private::serde::Deserialize)]
        #[serde(crate = #serde)]
    };
    quote! {
        #[doc = #request_doc]
        #allow
        #derive
        pub enum #request { #(#requests),* }

        #allow
        impl #request { #(#constructors)* }

        #[doc = #reply_doc]
        #allow
        #derive
        pub enum #reply { #(#replies),* }
    }
}

/// Returns the variant with its fields bound to the arguments' names, as a pattern or a value.
pub(crate) fn bind(block: &Block, form: Form<'_>) -> TokenStream {
    let request = block.request();
    let variant = form.variant();
    let names = form.arguments().map(Argument::ident);
    quote!(#request::#variant { #(#names),* })
}

/// Returns the method's parameters, without `self` and the context.
pub(crate) fn parameters(method: &Method) -> TokenStream {
    let parameters = method.arguments().iter().map(|argument| {
        let name = argument.ident();
        let owned = argument.owned();
        match argument.borrowed() {
            Some(borrowed) => quote!(#name: &#borrowed),
            None => quote!(#name: #owned),
        }
    });
    quote!(#(#parameters),*)
}

fn request_variant(form: Form<'_>) -> TokenStream {
    let variant = form.variant();
    let wire_name = form.wire_name();
    let field = |argument: &Argument| {
        let name = argument.ident();
        let doc = format!("The `{}` argument.", argument.name());
        let wire_name = argument.wire_name();
        let owned = argument.owned();
        let serde = argument.serde_attributes();
        // JSON calls are decoded in the newest form, whichever arguments they have.
        let is_added = !form.method().first_form().has(argument);
        let default = is_added.then(|| quote!(#[serde(default)]));
        quote!(#[doc = #doc] #[serde(rename = #wire_name)] #default #(#serde)* #name: #owned)
    };

    let fields: Vec<_> = form.arguments().map(field).collect();
    let fields = (!fields.is_empty()).then(|| quote!({ #(#fields),* }));
    let doc = format!("A call of `{}`.", form.method().name());
    quote!(#[doc = #doc] #[serde(rename = #wire_name)] #variant #fields)
}

fn reply_variant(form: Form<'_>) -> TokenStream {
    let variant = form.variant();
    let wire_name = form.wire_name();
    let output = form.method().output();
    // A tuple field has no name, so the parentheses are what marks it as generated.
    let output = quote_spanned!(generated_at(output.span())=> (#output));
    let doc = format!("The result of `{}`.", form.method().name());
    quote!(#[doc = #doc] #[serde(rename = #wire_name)] #variant(#output))
}

fn constructor(block: &Block, method: &Method) -> TokenStream {
    let state = block.state();
    let root = block.root();
    let newest = bind(block, method.forms().last().unwrap_or(method.first_form()));

    let copies = method.arguments().iter().filter_map(|argument| {
        let name = argument.ident();
        let borrowed = argument.borrowed()?;
        let root = root.at(argument.span());
        Some(quote_spanned! {argument.span()=>
            let #name = #root::methods::__private::copy_argument::<#borrowed>(#name);
        })
    });

    let name = method.ident();
    let doc = format!("Returns the request that calls `{}`.", method.name());
    let deprecated = method.deprecated();
    let parameters = parameters(method);
    quote! {
        #[doc = #doc]
        #deprecated
        pub fn #name(#parameters) -> Self {
            #(#copies)*
            <#state as #root::Service>::oldest_form(#newest)
        }
    }
}
