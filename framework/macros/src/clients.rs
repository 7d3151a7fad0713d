//! Generates the typed clients.
//!
//! They are wrappers rather than extension traits, because a service's methods would otherwise
//! lose against the client's own, such as `close` and `renew`. There are two, because a blocking
//! call needs `&mut self`, whereas tasks share an async client.
//!
//! The channel's type parameter is called `__C`, because it would shadow a user's type of the same
//! name in the methods' signatures.

use proc_macro2::TokenStream;
use quote::quote;
use syn::Ident;

use crate::block::Block;
use crate::messages::parameters;
use crate::method::{Argument, Method};
use crate::subscriptions::{self, Flavor};

pub(crate) fn generate(block: &Block) -> TokenStream {
    let root = block.root();
    let state = block.state();
    let blocking = block.type_name("", "Client");
    let asynchronous = block.type_name("Async", "Client");
    let blocking_client = blocking_client(block, &blocking);
    let async_client = async_client(block, &asynchronous);
    let allow = block.allowed_lints();
    quote! {
        #blocking_client
        #async_client

        #allow
        impl #root::methods::Methods for #state {
            type Client<__C> = #blocking<__C>;
            type AsyncClient<__C> = #asynchronous<__C>;
        }
    }
}

fn blocking_client(block: &Block, client: &Ident) -> TokenStream {
    let root = block.root();
    let link = root.link();
    let state = block.state();
    let doc = format!(
        "A blocking client with the methods of `{}`.\n\nUse `connect` to call a cluster, or `from` \
         to wrap a [`Harness`]({link}::testing::Harness) or another \
         [`Channel`]({link}::methods::Channel). The client dereferences to what it wraps.\n\n\
         Each call returns what the method returned, or a [`CallError`]({link}::CallError) if \
         there was no reply.",
        block.name()
    );
    let stubs = stubs(block, |method, request, unwrap| {
        let name = method.ident();
        let parameters = parameters(method);
        let output = method.output();
        quote! {
            pub fn #name(&mut self, #parameters)
                -> ::core::result::Result<#output, #root::CallError>
            {
                let __reply = #root::methods::Channel::send(
                    &mut self.0,
                    ::core::option::Option::None,
                    &#request,
                )?;
                #unwrap
            }
        }
    });

    let idempotent = quote! {
        pub fn idempotent(
            &mut self,
            key: &::core::primitive::str,
        ) -> #client<#root::methods::Idempotent<&mut __C>> {
            #client(#root::methods::Idempotent::new(&mut self.0, key))
        }
    };

    let allow = block.allowed_lints();
    let connect = connect(block, client, &quote!(#root::Client));
    let channel = quote!(#root::methods::Channel<#state>);
    let calls = calls(block, client, &channel, stubs, &idempotent);
    let conversions = conversions(client);
    let subscriptions = subscriptions::generate(block, client, Flavor::Blocking);
    quote! {
        #[doc = #doc]
        #allow
        #[derive(::core::clone::Clone, ::core::fmt::Debug)]
        pub struct #client<__C = #root::Client<#state>>(__C);

        #connect
        #calls
        #conversions
        #subscriptions
    }
}

fn async_client(block: &Block, client: &Ident) -> TokenStream {
    let root = block.root();
    let link = root.link();
    let state = block.state();
    let doc = format!(
        "An async client with the methods of `{}`.\n\nUse `connect` to call a cluster. Clones are \
         cheap and share one session. The client dereferences to the \
         [`AsyncChannel`]({link}::methods::AsyncChannel) that it wraps.\n\nEach call returns \
         what the method returned, or a [`CallError`]({link}::CallError) if there was no \
         reply. Its future borrows neither the client nor the arguments, so it can be spawned.",
        block.name()
    );
    let stubs = stubs(block, |method, request, unwrap| {
        let name = method.ident();
        let parameters = parameters(method);
        let output = method.output();
        quote! {
            pub fn #name(&self, #parameters) -> impl ::core::future::Future<
                Output = ::core::result::Result<#output, #root::CallError>,
            > + ::core::marker::Send + use<__C> {
                let __call = #root::methods::AsyncChannel::send(
                    &self.0,
                    ::core::option::Option::None,
                    &#request,
                );
                async move {
                    let __reply = __call.await?;
                    #unwrap
                }
            }
        }
    });

    let idempotent = quote! {
        pub fn idempotent(
            &self,
            key: &::core::primitive::str,
        ) -> #client<#root::methods::Idempotent<__C>>
        where
            __C: ::core::clone::Clone,
        {
            let channel = ::core::clone::Clone::clone(&self.0);
            #client(#root::methods::Idempotent::new(channel, key))
        }
    };

    let allow = block.allowed_lints();
    let connect = connect(block, client, &quote!(#root::AsyncClient));
    // A method of the service wins, and `from` still gives its client an ordered channel.
    let ordered = (!block.has_method("ordered")).then(|| {
        let doc = format!(
            "Returns a client whose writes execute in the order in which you call them. See \
             [`AsyncClient::ordered`]({link}::AsyncClient::ordered)."
        );
        quote! {
            #allow
            impl #client {
                #[doc = #doc]
                #[must_use]
                pub fn ordered(&self) -> Self {
                    Self(self.0.ordered())
                }
            }
        }
    });
    let channel = quote!(#root::methods::AsyncChannel<#state>);
    let calls = calls(block, client, &channel, stubs, &idempotent);
    let conversions = conversions(client);
    let subscriptions = subscriptions::generate(block, client, Flavor::Async);
    let definition = quote! {
        #[doc = #doc]
        #allow
        #[derive(::core::clone::Clone, ::core::fmt::Debug)]
        pub struct #client
    };
    quote! {
        // Local reads are async without tokio.
        #root::__if_tokio! {
            { #definition<__C = #root::AsyncClient<#state>>(__C); #connect #ordered #subscriptions }
            else
            { #definition<__C>(__C); }
        }

        #calls
        #conversions
    }
}

/// Returns the `impl` blocks with the reads and the writes. Both require the `channel` trait.
fn calls(
    block: &Block,
    client: &Ident,
    channel: &TokenStream,
    (reads, writes): (Vec<TokenStream>, Vec<TokenStream>),
    idempotent: &TokenStream,
) -> TokenStream {
    let root = block.root();
    let idempotent_doc = format!(
        "Returns a client for one write, which is executed only once however often it is sent with \
         this `key`. See [`Idempotent`]({}::methods::Idempotent).",
        root.link()
    );
    let allow = block.allowed_lints();
    quote! {
        /// # Reads
        #allow
        impl<__C: #channel> #client<__C> { #(#reads)* }

        /// # Writes
        #allow
        impl<__C> #client<__C>
        where
            __C: #channel + #root::methods::Writable,
        {
            #(#writes)*

            #[doc = #idempotent_doc]
            #idempotent
        }
    }
}

/// Returns the client's functions for the reads and for the writes.
///
/// `stub` receives the method, the expression for its request, and one that unwraps `__reply`.
pub(crate) fn stubs(
    block: &Block,
    stub: impl Fn(&Method, TokenStream, TokenStream) -> TokenStream,
) -> (Vec<TokenStream>, Vec<TokenStream>) {
    let root = block.root();
    let request = block.request();
    let reply = block.reply();
    let mut reads = Vec::new();
    let mut writes = Vec::new();

    for method in block.methods() {
        let name = method.ident();
        let arguments = method.arguments().iter().map(Argument::ident);
        let variant = method.first_form().variant();
        let unwrap = quote! {
            match __reply {
                #reply::#variant(__value) => ::core::result::Result::Ok(__value),
                _ => ::core::result::Result::Err(#root::methods::__private::wrong_reply()),
            }
        };

        let docs = method.docs();
        // `missing_docs` also applies to macros, and the client is public even if the state isn't.
        let has_text = docs.iter().any(|it| it.meta.require_name_value().is_ok());
        let summary = format!("Calls `{}`.", method.name());
        let summary = (!has_text).then(|| quote!(#[doc = #summary]));
        let deprecated = method.deprecated();
        let stub = stub(method, quote!(#request::#name(#(#arguments),*)), unwrap);
        let list = if method.is_write() {
            &mut writes
        } else {
            &mut reads
        };
        list.push(quote!(#summary #(#docs)* #deprecated #stub));
    }
    (reads, writes)
}

/// Returns the constructor, unless the service needs its name. `from` works in any case.
fn connect(block: &Block, client: &Ident, untyped: &TokenStream) -> Option<TokenStream> {
    if block.has_method("connect") {
        return None;
    }

    let root = block.root();
    let state = block.state();
    let allow = block.allowed_lints();
    Some(quote! {
        #allow
        impl #client {
            /// Opens a socket without contacting the cluster, which happens on the first call.
            ///
            /// # Errors
            /// Fails if the key file is unusable, or no socket can send to the cluster.
            pub fn connect(
                options: &#root::client::ClientOptions,
            ) -> ::core::result::Result<Self, #root::client::ConnectError> {
                #untyped::<#state>::connect(options).map(Self)
            }
        }
    })
}

fn conversions(client: &Ident) -> TokenStream {
    quote! {
        impl<__C> ::core::convert::From<__C> for #client<__C> {
            fn from(channel: __C) -> Self {
                Self(channel)
            }
        }

        impl<__C> ::core::ops::Deref for #client<__C> {
            type Target = __C;

            fn deref(&self) -> &__C {
                &self.0
            }
        }

        impl<__C> ::core::ops::DerefMut for #client<__C> {
            fn deref_mut(&mut self) -> &mut __C {
                &mut self.0
            }
        }
    }
}
