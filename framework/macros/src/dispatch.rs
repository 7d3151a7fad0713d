//! Generates the `Service` implementation, which calls the methods.

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::ImplItem;
use syn::ext::IdentExt as _;

use crate::block::Block;
use crate::companion::Purpose;
use crate::lints::{as_allow, generated};
use crate::messages::bind;
use crate::method::{Argument, Form, Method};

pub(crate) fn generate(block: &Block) -> TokenStream {
    let root = block.root();
    let state = block.state();
    let request = block.request();
    let reply = block.reply();
    let forms = block.forms();
    let trait_items = block.trait_items();
    let has_event = trait_items.iter().any(|it| matches!(it, ImplItem::Type(_)));
    let event = (!has_event).then(|| quote! { type Event = (); });

    let forms_where = |condition: fn(&Method) -> bool| {
        let forms = forms.iter().copied();
        forms.filter(move |form| condition(form.method()))
    };
    let reads = forms_where(|method| !method.is_write()).map(|form| bind(block, form));
    let over_quota = forms_where(Method::is_allowed_over_quota).map(|form| bind(block, form));
    let queries = forms_where(|method| !method.is_write()).map(|form| call(block, form));
    let writes = forms_where(Method::is_write).map(|form| call(block, form));
    let prefetches = companion_calls(block, Purpose::Prefetch);
    let views = companion_calls(block, Purpose::ReadView);
    let downgrades = block.methods().iter().flat_map(|it| downgrades(block, it));
    let descriptions = block.methods().iter().map(|it| describe(block, it, &forms));
    let version_check = forms
        .last()
        .and_then(|newest| check_version(block, *newest));

    // The user's callbacks keep their lints.
    let allowed_on_block = block.inherent().attrs.iter().filter_map(as_allow);
    let allow = block.allowed_lints();
    quote! {
        #(#allowed_on_block)*
        impl #root::Service for #state {
            type Request = #request;
            type Reply = #reply;
            #event

            const IS_MARKED: ::core::primitive::bool = true;
            const METHODS: &'static [#root::methods::__private::Method] =
                &[#(#descriptions),*];

            #allow
            fn oldest_form(__request: #request) -> #request {
                match __request {
                    #(#downgrades,)*
                    __oldest => __oldest,
                }
            }

            #allow
            fn classify(__request: &#request) -> #root::Class {
                match __request {
                    #(#reads => #root::Class::Read,)*
                    _ => #root::Class::Write,
                }
            }

            #allow
            fn allow_over_quota(__request: &#request) -> ::core::primitive::bool {
                match __request {
                    #(#over_quota => true,)*
                    _ => false,
                }
            }

            #allow
            fn apply(
                &mut self,
                __request: #request,
                __context: &mut #root::Context<'_, Self::Event>,
            ) -> #reply {
                use #root::methods::__private::Infallible as _;
                match __request {
                    #(#writes,)*
                    __read => <Self as #root::Service>::query(self, __read, __context),
                }
            }

            #allow
            fn query(&self, __request: #request, __context: &#root::QueryContext) -> #reply {
                match __request {
                    #(#queries,)*
                    _ => ::core::panic!("a write was passed to `query`"),
                }
            }

            #allow
            fn prefetch(&self, __request: &#request) {
                match __request {
                    #(#prefetches,)*
                    _ => {}
                }
            }

            #allow
            fn read_view(&self, __request: &#request) -> ::core::option::Option<Self> {
                match __request {
                    #(#views,)*
                    _ => ::core::option::Option::None,
                }
            }

            #(#trait_items)*
        }

        #version_check
    }
}

/// Returns the match arms that replace a form with the one before, if that loses nothing.
fn downgrades(block: &Block, method: &Method) -> Vec<TokenStream> {
    let root = block.root();
    let arm = |(older, newer): (Form<'_>, Form<'_>)| {
        let added = newer.arguments().filter(|argument| !older.has(argument));
        let is_default = added.map(|argument| {
            let name = argument.ident();
            let root = root.at(argument.span());
            quote_spanned!(argument.span()=> #root::methods::__private::is_default(&#name))
        });
        let pattern = bind(block, newer);
        let request = bind(block, older);
        quote! {
            #pattern if #(#is_default)&&* => <Self as #root::Service>::oldest_form(#request)
        }
    };
    method
        .forms()
        .zip(method.forms().skip(1))
        .map(arm)
        .collect()
}

/// Returns the match arm that executes `form`.
fn call(block: &Block, form: Form<'_>) -> TokenStream {
    let root = block.root();
    let method = form.method();
    let name = method.ident();
    let values = method.arguments().iter().map(|argument| {
        let value = value_of(form, argument);
        match argument.borrowed() {
            Some(borrowed) => quote_spanned! {argument.span()=>
                ::core::borrow::Borrow::<#borrowed>::borrow(&#value)
            },
            None => value,
        }
    });
    // If the parameter has the wrong type, the error points at it.
    let context = method.context().map(|span| {
        let span = Span::call_site().located_at(span);
        let root = root.at(span);
        quote_spanned!(span=> #root::methods::__private::ContextParameter::pass(__context))
    });
    let values = values.chain(context);

    let result = if method.is_write() {
        let output = method.output();
        quote! {
            #root::methods::__private::Write::<#output>::run(
                self,
                __context,
                |__state, __context| Self::#name(__state, #(#values),*),
            )
        }
    } else {
        quote!(Self::#name(self, #(#values),*))
    };

    let pattern = bind(block, form);
    let reply = block.reply();
    let variant = method.first_form().variant();
    quote!(#pattern => #reply::#variant(#result))
}

/// Returns the match arms, on a borrowed request, that call the companions for `purpose`.
fn companion_calls(block: &Block, purpose: Purpose) -> Vec<TokenStream> {
    let arm = |form: Form<'_>| {
        let arguments = form.method().arguments();
        let companion = block.companion(purpose, form.method())?;
        let values = companion.parameters().iter().filter_map(|parameter| {
            let argument = arguments.iter().find(|it| it.name() == parameter)?;
            let borrow = (!form.has(argument)).then(|| quote!(&));
            let value = value_of(form, argument);
            Some(quote!(#borrow #value))
        });

        let pattern = bind(block, form);
        let name = generated(companion.name());
        Some(quote!(#pattern => Self::#name(self, #(#values),*)))
    };
    block.forms().into_iter().filter_map(arm).collect()
}

/// A request in an older form has no value for the arguments that were added later.
fn value_of(form: Form<'_>, argument: &Argument) -> TokenStream {
    let name = argument.ident();
    let owned = argument.owned();
    if form.has(argument) {
        quote!(#name)
    } else {
        quote_spanned!(argument.span()=> <#owned as ::core::default::Default>::default())
    }
}

/// Describes `method` to tools. `all_forms` are in the order of the request's variants.
fn describe(block: &Block, method: &Method, all_forms: &[Form<'_>]) -> TokenStream {
    let root = block.root();
    let name = method.name().unraw().to_string();
    let former_names = method.former_names();
    let lines = method.docs().iter().filter_map(|doc| {
        let text = &doc.meta.require_name_value().ok()?.value;
        Some(quote!(#text, "\n"))
    });
    let class = if method.is_write() {
        quote!(Write)
    } else {
        quote!(Read)
    };

    let numbered = all_forms.iter().enumerate();
    let own_forms = numbered.filter(|(_, form)| form.method().name() == method.name());
    let forms = own_forms.map(|(index, form)| {
        let variant = form.wire_name();
        let arguments = form.arguments().map(Argument::wire_name);
        quote! {
            #root::methods::__private::Form {
                variant: #variant,
                index: #index,
                arguments: &[#(#arguments),*],
            }
        }
    });
    quote! {
        #root::methods::__private::Method {
            name: #name,
            former_names: &[#(#former_names),*],
            doc: ::core::concat!(#(#lines),*),
            class: #root::Class::#class,
            forms: &[#(#forms),*],
        }
    }
}

fn check_version(block: &Block, newest: Form<'_>) -> Option<TokenStream> {
    let version = Some(newest.version()).filter(|version| *version > 1)?;
    let state = block.state();
    let name = newest.method().name();
    let message = format!(
        "`{name}` uses `#[since({version})]`, so add `const VERSION: u32 = {version};` to the block"
    );
    let allow = block.allowed_lints();
    let root = block.root().at(name.span());
    Some(quote_spanned! {name.span()=>
        #allow
        const _: () = ::core::assert!(
            <#state as #root::Service>::VERSION >= #version,
            #message
        );
    })
}
