//! A method that clients can call, and its arguments.

use std::collections::BTreeSet;

use heck::ToUpperCamelCase as _;
use proc_macro2::{Span, TokenStream, TokenTree};
use syn::ext::IdentExt as _;
use syn::punctuated::Punctuated;
use syn::spanned::Spanned as _;
use syn::{
    AttrStyle, Attribute, Error, FnArg, GenericParam, Ident, ImplItemFn, LitInt, Pat, PatType,
    Receiver, ReceiverKind, Result, ReturnType, Safety, Signature, Token, Type, parse_quote,
    parse_quote_spanned,
};

use crate::lints::{generated, generated_at};
use crate::root::Root;
use crate::types::{
    as_path, as_reference, in_message, is_plain_context, is_read_context, is_write_context,
};

pub(crate) struct Method {
    name: Ident,
    /// The names in `#[was(…)]`, oldest first.
    former_names: Vec<String>,
    docs: Vec<Attribute>,
    deprecated: Option<Attribute>,
    since: u32,
    is_write: bool,
    is_allowed_over_quota: bool,
    arguments: Vec<Argument>,
    /// Where the context parameter is, if there is one.
    context: Option<Span>,
    output: Type,
}

pub(crate) struct Argument {
    name: Ident,
    wire_name: String,
    /// The type that the method takes or, if `is_borrowed`, borrows.
    ty: Type,
    is_borrowed: bool,
    since: u32,
    serde: Vec<Attribute>,
}

/// The arguments that a method had in one version. Each form is a variant of the request.
#[derive(Clone, Copy)]
pub(crate) struct Form<'a> {
    method: &'a Method,
    version: u32,
}

impl Method {
    /// Parses `function`, and removes our attributes from it, even if it is invalid.
    pub(crate) fn parse(
        function: &mut ImplItemFn,
        state: &Type,
        root: &Root,
        imports_context: bool,
    ) -> Result<Self> {
        let original = function.clone();
        remove_attributes(function);
        let ImplItemFn { mut attrs, sig, .. } = original;
        // Those at the start of the body, such as `//!`, are copied to items that have no body.
        for attribute in &mut attrs {
            attribute.style = AttrStyle::Outer;
        }

        check_signature(&sig)?;
        let since = parse_since(&attrs)?.unwrap_or(1);
        let is_write = is_write(&sig);
        let over_quota = find(&attrs, "over_quota");
        if let Some(attribute) = over_quota.filter(|_| !is_write) {
            let message = "only writes need this, because the quota never refuses a read";
            return Err(Error::new_spanned(attribute, message));
        }

        let mut parameters = typed_parameters(&sig);
        let can_write =
            |ty| is_write_context(ty, root) || (imports_context && is_plain_context(ty));
        let context =
            parameters.pop_if(|last| can_write(&last.ty) || is_read_context(&last.ty, root));
        if let Some(context) = context.filter(|context| !is_write && can_write(&context.ty)) {
            let message = "a read's context is `&QueryContext`, and no argument can be `&mut`; to \
                           set timers or send events, make this method a write with `&mut self`";
            return Err(Error::new_spanned(&context.ty, message));
        }

        let output = match &sig.output {
            ReturnType::Default => parse_quote!(()),
            ReturnType::Type(_, output) => in_message(output, state)?,
        };

        let mut arguments: Vec<Argument> = Vec::new();
        for parameter in parameters {
            if can_write(&parameter.ty) {
                let message = "only the context can be borrowed mutably, and it must come last";
                return Err(Error::new_spanned(&parameter.ty, message));
            }
            let argument = Argument::parse(parameter, since, state)?;
            // Rust allows this if one of the names comes from `macro_rules!`.
            if arguments.iter().any(|it| it.ident() == argument.ident()) {
                let message = "another argument has this name, which HTTP clients use; rename one";
                return Err(Error::new_spanned(argument.name, message));
            }
            arguments.push(argument);
        }

        Ok(Self {
            name: sig.ident.clone(),
            former_names: parse_former_names(&attrs)?,
            docs: filter(&attrs, "doc"),
            deprecated: find(&attrs, "deprecated").cloned(),
            since,
            is_write,
            is_allowed_over_quota: over_quota.is_some(),
            arguments,
            context: context.map(|context| context.ty.span()),
            output,
        })
    }

    pub(crate) fn name(&self) -> &Ident {
        &self.name
    }

    /// Returns the name of the generated functions that call this method.
    pub(crate) fn ident(&self) -> Ident {
        generated(&self.name)
    }

    pub(crate) fn former_names(&self) -> &[String] {
        &self.former_names
    }

    pub(crate) fn docs(&self) -> &[Attribute] {
        &self.docs
    }

    pub(crate) fn deprecated(&self) -> Option<&Attribute> {
        self.deprecated.as_ref()
    }

    pub(crate) fn is_write(&self) -> bool {
        self.is_write
    }

    pub(crate) fn is_allowed_over_quota(&self) -> bool {
        self.is_allowed_over_quota
    }

    pub(crate) fn arguments(&self) -> &[Argument] {
        &self.arguments
    }

    pub(crate) fn context(&self) -> Option<Span> {
        self.context
    }

    pub(crate) fn output(&self) -> &Type {
        &self.output
    }

    /// Returns the original form, whose names are also those of the reply's variant.
    pub(crate) fn first_form(&self) -> Form<'_> {
        Form {
            method: self,
            version: self.since,
        }
    }

    /// Returns the original form, followed by one for each version that added an argument.
    pub(crate) fn forms(&self) -> impl Iterator<Item = Form<'_>> {
        let versions = self.arguments.iter().map(|argument| argument.since);
        let versions: BTreeSet<u32> = versions.chain([self.since]).collect();
        versions.into_iter().map(|version| Form {
            method: self,
            version,
        })
    }
}

impl Argument {
    fn parse(parameter: &PatType, method_since: u32, state: &Type) -> Result<Self> {
        let Pat::Ident(pattern) = &*parameter.pat else {
            let message = "an argument needs a name, which HTTP clients use; write `_name` if it \
                           is unused, and destructure it in the body";
            return Err(Error::new_spanned(&parameter.pat, message));
        };

        let reference = as_reference(&parameter.ty);
        let lifetime = reference.and_then(|it| it.lifetime.as_ref());
        if let Some(lifetime) = lifetime.filter(|it| it.ident == "static") {
            let message = "an argument only lives as long as its call; remove `'static`";
            return Err(Error::new_spanned(lifetime, message));
        }
        let ty = in_message(reference.map_or(&parameter.ty, |it| &it.elem), state)?;

        let since = parse_since(&parameter.attrs)?
            .unwrap_or(1)
            .max(method_since);
        let serde = filter(&parameter.attrs, "serde");
        if let Some(attribute) = serde
            .iter()
            .find(|it| since > method_since && sets_default(it))
        {
            let message = "old clients pass the type's `Default` for a new argument, so it can't \
                           have another; make it an `Option`";
            return Err(Error::new_spanned(attribute, message));
        }

        let name = pattern.ident.clone();
        let first_name = parse_former_names(&parameter.attrs)?.into_iter().next();
        // An argument that a version stops using gets an underscore, which isn't a rename.
        let current_name = name.unraw().to_string().trim_start_matches('_').to_owned();
        Ok(Self {
            name,
            wire_name: first_name.unwrap_or(current_name),
            ty,
            is_borrowed: reference.is_some(),
            since,
            serde,
        })
    }

    pub(crate) fn name(&self) -> &Ident {
        &self.name
    }

    /// Returns the name of its field and variables in the generated code.
    pub(crate) fn ident(&self) -> Ident {
        generated(&self.name)
    }

    pub(crate) fn wire_name(&self) -> &str {
        &self.wire_name
    }

    /// Returns the span for code whose errors are about this argument's type.
    pub(crate) fn span(&self) -> Span {
        generated_at(self.ty.span())
    }

    /// Returns the type that the method borrows, unless it takes the argument by value.
    pub(crate) fn borrowed(&self) -> Option<&Type> {
        self.is_borrowed.then_some(&self.ty)
    }

    /// Returns the type in the request.
    pub(crate) fn owned(&self) -> Type {
        match self.borrowed() {
            Some(ty) => parse_quote_spanned!(self.span()=> <#ty as ::std::borrow::ToOwned>::Owned),
            None => self.ty.clone(),
        }
    }

    pub(crate) fn serde_attributes(&self) -> &[Attribute] {
        &self.serde
    }
}

impl<'a> Form<'a> {
    pub(crate) fn method(self) -> &'a Method {
        self.method
    }

    pub(crate) fn version(self) -> u32 {
        self.version
    }

    pub(crate) fn has(self, argument: &Argument) -> bool {
        argument.since <= self.version
    }

    pub(crate) fn arguments(self) -> impl Iterator<Item = &'a Argument> {
        let arguments = self.method.arguments.iter();
        arguments.filter(move |argument| self.has(argument))
    }

    /// Returns the variant's name in Rust.
    pub(crate) fn variant(self) -> Ident {
        let name = &self.method.name;
        let variant = self.variant_name(&name.unraw().to_string());
        Ident::new(&variant, generated_at(name.span()))
    }

    /// Returns the variant's name for serde, which a rename doesn't change.
    pub(crate) fn wire_name(self) -> String {
        match self.method.former_names.first() {
            Some(first) => self.variant_name(first),
            None => self.variant().to_string(),
        }
    }

    /// Postcard encodes a variant by its position, so that must not depend on the source's order,
    /// and the variants of a new version must come last.
    pub(crate) fn sort_key(self) -> (u32, String) {
        (self.version, self.wire_name())
    }

    fn variant_name(self, method: &str) -> String {
        let name = method.to_upper_camel_case();
        if self.version == self.method.since {
            name
        } else {
            format!("{name}V{}", self.version)
        }
    }
}

/// Our attributes on a method. Rust only knows them inside the block.
const METHOD_ATTRIBUTES: [&str; 3] = ["since", "was", "over_quota"];
const ARGUMENT_ATTRIBUTES: [&str; 3] = ["since", "was", "serde"];

/// Removes our attributes from `function`, and returns the first of them.
pub(crate) fn remove_attributes(function: &mut ImplItemFn) -> Option<Attribute> {
    let mut removed = Vec::new();
    let mut remove = |attributes: &mut Vec<Attribute>, names: [&str; 3]| {
        let is_ours = |it: &mut Attribute| names.iter().any(|name| it.path().is_ident(name));
        removed.extend(attributes.extract_if(.., is_ours));
    };

    remove(&mut function.attrs, METHOD_ATTRIBUTES);
    for input in &mut function.sig.inputs {
        if let FnArg::Typed(parameter) = input {
            remove(&mut parameter.attrs, ARGUMENT_ATTRIBUTES);
        }
    }
    removed.into_iter().next()
}

/// Returns the parameters after `self`.
pub(crate) fn typed_parameters(signature: &Signature) -> Vec<&PatType> {
    let typed = signature.inputs.iter().filter_map(|input| match input {
        FnArg::Typed(parameter) => Some(parameter),
        FnArg::Receiver(_) => None,
    });
    typed.collect()
}

/// Parses the names in an attribute such as `#[was(a, b)]`.
pub(crate) fn parse_names(attribute: &Attribute) -> Result<Vec<Ident>> {
    let names = attribute.parse_args_with(Punctuated::<Ident, Token![,]>::parse_terminated)?;
    if names.is_empty() {
        return Err(Error::new_spanned(attribute, "expected a name"));
    }
    Ok(names.into_iter().collect())
}

fn check_signature(signature: &Signature) -> Result<()> {
    if let Some(keyword) = signature.asyncness {
        let message = "a replicated method can't be `async`; push to a `Feed`, and let its \
                       consumer do the I/O";
        return Err(Error::new_spanned(keyword, message));
    }
    if let Safety::Unsafe(keyword) = signature.safety {
        let message = "any client can call this method with any arguments, so it can't be `unsafe`";
        return Err(Error::new_spanned(keyword, message));
    }
    if let Some(this) = signature.receiver()
        && borrows_mutably(this).is_none()
    {
        let message = "a read takes `&self`, and a write takes `&mut self`";
        return Err(Error::new_spanned(this, message));
    }
    let is_lifetime = |it| matches!(it, &GenericParam::Lifetime(_));
    if !signature.generics.params.iter().all(is_lifetime) {
        let message = "a method can't be generic, because its requests need one type";
        return Err(Error::new_spanned(&signature.generics, message));
    }

    let name = signature.ident.unraw().to_string();
    if !name.starts_with(char::is_alphabetic) || name == "self_" {
        let message = "clients can't use this name; start it with a letter, and avoid `self`";
        return Err(Error::new_spanned(&signature.ident, message));
    }
    if name == "idempotent" {
        let message = "the generated clients have a method of this name; choose another";
        return Err(Error::new_spanned(&signature.ident, message));
    }
    Ok(())
}

/// Returns `None` unless the receiver is a reference to `Self`.
pub(crate) fn borrows_mutably(this: &Receiver) -> Option<bool> {
    match &this.kind {
        ReceiverKind::Reference(_, _, mutability) => Some(mutability.is_some()),
        ReceiverKind::Typed(_, ty) => as_reference(ty)
            .filter(|it| is_self(&it.elem))
            .map(|it| it.mutability.is_some()),
        _ => None,
    }
}

fn is_self(ty: &Type) -> bool {
    as_path(ty).is_some_and(|path| path.is_ident("Self"))
}

fn sets_default(serde: &Attribute) -> bool {
    fn has_default(tokens: TokenStream) -> bool {
        tokens.into_iter().any(|token| match token {
            TokenTree::Ident(name) => name == "default",
            TokenTree::Group(group) => has_default(group.stream()),
            _ => false,
        })
    }
    let list = serde.meta.require_list();
    list.is_ok_and(|list| has_default(list.tokens.clone()))
}

fn parse_since(attributes: &[Attribute]) -> Result<Option<u32>> {
    let Some(attribute) = find(attributes, "since") else {
        return Ok(None);
    };
    let literal: LitInt = attribute.parse_args()?;
    match literal.base10_parse()? {
        0 => Err(Error::new_spanned(literal, "versions start at 1")),
        version => Ok(Some(version)),
    }
}

fn parse_former_names(attributes: &[Attribute]) -> Result<Vec<String>> {
    let names = find(attributes, "was").map(parse_names).transpose()?;
    let names = names.into_iter().flatten();
    Ok(names.map(|name| name.unraw().to_string()).collect())
}

fn find<'a>(attributes: &'a [Attribute], name: &str) -> Option<&'a Attribute> {
    attributes.iter().find(|it| it.path().is_ident(name))
}

fn filter(attributes: &[Attribute], name: &str) -> Vec<Attribute> {
    let matching = attributes.iter().filter(|it| it.path().is_ident(name));
    matching.cloned().collect()
}

/// Whether the function takes `&mut self`.
pub(crate) fn is_write(signature: &Signature) -> bool {
    signature.receiver().and_then(borrows_mutably) == Some(true)
}
