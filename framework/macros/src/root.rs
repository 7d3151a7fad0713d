//! The path by which the generated code reaches the `hovercraft` crate.

use proc_macro2::{Span, TokenStream};
use quote::ToTokens;
use syn::parse::Parser as _;
use syn::{LitStr, Path, Result, parse_quote};

pub(crate) struct Root(Path);

impl Root {
    /// Parses the attribute's arguments, which are empty or `crate = "path"`.
    pub(crate) fn parse(arguments: TokenStream) -> Result<Self> {
        let mut path = None;
        let parser = syn::meta::parser(|argument| {
            if !argument.path.is_ident("crate") || path.is_some() {
                return Err(argument.error("`#[service]` takes only one argument, `crate = \"…\"`"));
            }
            let text: LitStr = argument.value()?.parse()?;
            path = Some(text.parse_with(Path::parse_mod_style)?);
            Ok(())
        });
        parser.parse2(arguments)?;
        Ok(Self(path.unwrap_or_else(|| parse_quote!(::hovercraft))))
    }

    /// Returns the path for `quote_spanned!`, which doesn't move the tokens that it interpolates.
    pub(crate) fn at(&self, span: Span) -> TokenStream {
        let tokens = self.0.to_token_stream().into_iter().map(|mut token| {
            token.set_span(span);
            token
        });
        tokens.collect()
    }

    /// Returns the path for a link in the generated documentation.
    pub(crate) fn link(&self) -> String {
        let names = self.0.segments.iter().map(|it| it.ident.to_string());
        Vec::from_iter(names).join("::")
    }

    /// Returns the string for `#[serde(crate = …)]`.
    pub(crate) fn serde(&self) -> String {
        let colons = if self.0.leading_colon.is_some() {
            "::"
        } else {
            ""
        };
        format!("{colons}{}::methods::__private::serde", self.link())
    }

    /// Whether the user's `path` leads into our crate.
    pub(crate) fn contains(&self, path: &Path) -> bool {
        let mut segments = path.segments.iter();
        path.segments[0].ident == "hovercraft"
            || self.0.segments.iter().all(|it| segments.next() == Some(it))
    }
}

impl ToTokens for Root {
    /// With the span of the user's string, lints would apply to each generated path.
    fn to_tokens(&self, tokens: &mut TokenStream) {
        tokens.extend(self.at(Span::call_site()));
    }
}
