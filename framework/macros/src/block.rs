//! The user's `impl` block, sorted into methods, their companions and items of the trait.

use std::collections::BTreeMap;

use proc_macro2::TokenStream;
use quote::format_ident;
use syn::ext::IdentExt as _;
use syn::{Error, Ident, ImplItem, ImplItemFn, ItemImpl, PatType, Result, Type, Visibility};

use crate::companion::{Companion, Purpose};
use crate::marks::{self, Helpers};
use crate::method::{Form, Method, remove_attributes, typed_parameters};
use crate::root::Root;
use crate::types::{as_path, is_plain_context, is_write_context};
use crate::{determinism, lints, transactions};

/// The functions that move to the `Service` implementation unchanged.
const CALLBACKS: [&str; 8] = [
    "timer",
    "prefetch_timer",
    "session_opened",
    "session_closed",
    "upgraded",
    "migration",
    "metrics",
    "state_hash",
];

pub(crate) struct Block {
    /// The block without our attributes and the trait's items.
    inherent: ItemImpl,
    /// The last segment of the service's path.
    name: Ident,
    root: Root,
    allowed_lints: TokenStream,
    /// Whether some signature shows that a plain `Context` is ours, and not a type of the user.
    imports_context: bool,
    /// In the order of the source.
    methods: Vec<Method>,
    companions: Vec<Companion>,
    trait_items: Vec<ImplItem>,
    errors: Vec<Error>,
}

impl Block {
    /// Fails only if nothing can be generated. Other mistakes go to [`errors`](Self::errors).
    pub(crate) fn parse(mut inherent: ItemImpl, root: Root) -> Result<Self> {
        let allowed_lints = lints::allowed_in(&inherent);
        let nondeterminism = determinism::check(&inherent);
        let items = std::mem::take(&mut inherent.items);
        let helpers = Helpers::of(&items);
        let mut block = Self {
            name: service_name(&inherent)?,
            inherent,
            allowed_lints,
            imports_context: items.iter().any(|it| takes_imported_context(it, &root)),
            root,
            methods: Vec::new(),
            companions: Vec::new(),
            trait_items: Vec::new(),
            errors: Vec::new(),
        };
        for item in items {
            if let Err(error) = block.add(item) {
                block.errors.push(error);
            }
        }
        block.check();
        block.errors.extend(nondeterminism);

        for item in block
            .inherent
            .items
            .iter_mut()
            .chain(&mut block.trait_items)
        {
            if let ImplItem::Fn(function) = item {
                transactions::restore_fields(function, &block.root, block.imports_context);
                marks::mark(function, &helpers, &block.root);
            }
        }

        // An expected lint may occur only in the items that have moved to the trait.
        if !block.trait_items.is_empty() {
            for attribute in &mut block.inherent.attrs {
                if let Some(allow) = lints::as_allow(attribute) {
                    attribute.meta = allow.meta;
                }
            }
        }
        Ok(block)
    }

    fn add(&mut self, item: ImplItem) -> Result<()> {
        match item {
            ImplItem::Const(mut version) if version.ident == "VERSION" => {
                version.vis = Visibility::Inherited;
                self.trait_items.push(ImplItem::Const(version));
            }
            ImplItem::Type(event) if event.ident == "Event" => {
                self.trait_items.push(ImplItem::Type(event))
            }
            ImplItem::Fn(callback) if is_callback(&callback) => {
                return self.add_callback(callback);
            }
            ImplItem::Fn(mut function) => {
                let result = self.add_function(&mut function);
                self.inherent.items.push(ImplItem::Fn(function));
                return result;
            }
            other => self.inherent.items.push(other),
        }
        Ok(())
    }

    fn add_callback(&mut self, callback: ImplItemFn) -> Result<()> {
        // Guessing either way would be silent: clients could fire timers, or no timer would fire.
        if !matches!(callback.vis, Visibility::Inherited) {
            let name = &callback.sig.ident;
            let message = format!(
                "`{name}` is the name of a callback; remove `pub` to implement it, or choose \
                 another name for this method"
            );
            return Err(Error::new_spanned(name, message));
        }
        self.trait_items.push(ImplItem::Fn(callback));
        Ok(())
    }

    fn add_function(&mut self, function: &mut ImplItemFn) -> Result<()> {
        if let Some(companion) = Companion::parse(function) {
            self.companions.push(companion?);
            return Ok(());
        }

        if is_method(function) {
            let method = Method::parse(function, self.state(), &self.root, self.imports_context)?;
            self.methods.push(method);
            return Ok(());
        }

        let name = function.sig.ident.clone();
        if name == "prefetch" || name == "read_view" {
            let message = format!("name the methods that this is for, as in `#[{name}(method)]`");
            return Err(Error::new_spanned(name, message));
        }
        match remove_attributes(function) {
            Some(attribute) => {
                let message = "this only applies to a `pub` method that takes `self`";
                Err(Error::new_spanned(attribute, message))
            }
            None => Ok(()),
        }
    }

    /// Checks what involves several items, and drops those that would cause further errors.
    fn check(&mut self) {
        let mut owners = BTreeMap::new();
        for method in std::mem::take(&mut self.methods) {
            match claim_names(&method, &mut owners) {
                Ok(()) => self.methods.push(method),
                Err(error) => self.errors.push(error),
            }
        }

        // An invalid method is missing from the list, which must not be reported again.
        let is_complete = self.errors.is_empty();
        for companion in std::mem::take(&mut self.companions) {
            match companion.check(&self.methods, &self.companions) {
                Ok(()) => self.companions.push(companion),
                Err(error) if is_complete => self.errors.push(error),
                Err(_) => {}
            }
        }
        if is_complete && self.methods.is_empty() {
            let message = "clients call the `pub` methods of this block, but it has none";
            self.errors.push(Error::new_spanned(&self.name, message));
        }
    }

    pub(crate) fn errors(&self) -> &[Error] {
        &self.errors
    }

    pub(crate) fn inherent(&self) -> &ItemImpl {
        &self.inherent
    }

    pub(crate) fn state(&self) -> &Type {
        &self.inherent.self_ty
    }

    pub(crate) fn name(&self) -> &Ident {
        &self.name
    }

    pub(crate) fn root(&self) -> &Root {
        &self.root
    }

    /// Returns the attributes that each generated item needs.
    pub(crate) fn allowed_lints(&self) -> &TokenStream {
        &self.allowed_lints
    }

    /// Returns the name of a generated type, which contains the service's.
    pub(crate) fn type_name(&self, prefix: &str, suffix: &str) -> Ident {
        lints::generated(&format_ident!("{prefix}{}{suffix}", self.name))
    }

    pub(crate) fn request(&self) -> Ident {
        self.type_name("", "Request")
    }

    pub(crate) fn reply(&self) -> Ident {
        self.type_name("", "Reply")
    }

    pub(crate) fn has_method(&self, name: &str) -> bool {
        self.methods().iter().any(|method| method.name() == name)
    }

    pub(crate) fn methods(&self) -> &[Method] {
        &self.methods
    }

    /// Returns the forms of all methods, in the order of the request's variants.
    pub(crate) fn forms(&self) -> Vec<Form<'_>> {
        let mut forms: Vec<_> = self.methods.iter().flat_map(Method::forms).collect();
        forms.sort_by_cached_key(|form| form.sort_key());
        forms
    }

    pub(crate) fn companion(&self, purpose: Purpose, method: &Method) -> Option<&Companion> {
        self.companions.iter().find(|it| it.serves(purpose, method))
    }

    pub(crate) fn trait_items(&self) -> &[ImplItem] {
        &self.trait_items
    }
}

fn service_name(block: &ItemImpl) -> Result<Ident> {
    if !block.generics.params.is_empty() {
        let message = "a service can't be generic; implement the `Service` trait instead";
        return Err(Error::new_spanned(&block.generics, message));
    }

    match as_path(&block.self_ty).and_then(|path| path.segments.last()) {
        Some(last) => Ok(last.ident.clone()),
        None => Err(Error::new_spanned(
            &block.self_ty,
            "expected the state's type",
        )),
    }
}

fn is_callback(function: &ImplItemFn) -> bool {
    CALLBACKS.iter().any(|name| function.sig.ident == name)
}

fn is_method(function: &ImplItemFn) -> bool {
    matches!(function.vis, Visibility::Public(_)) && function.sig.receiver().is_some()
}

fn takes_imported_context(item: &ImplItem, root: &Root) -> bool {
    let ImplItem::Fn(function) = item else {
        return false;
    };
    let is_context = |it: &PatType| is_write_context(&it.ty, root) && is_plain_context(&it.ty);
    (is_method(function) || is_callback(function))
        && typed_parameters(&function.sig).into_iter().any(is_context)
}

/// Records the routes and variants of `method`, and fails if another method has one of them.
fn claim_names(method: &Method, owners: &mut BTreeMap<String, Ident>) -> Result<()> {
    let name = method.name();
    let routes = method.former_names().iter().cloned();
    let variants = method
        .forms()
        .flat_map(|form| [form.variant().to_string(), form.wire_name()]);

    for claimed in routes.chain([name.unraw().to_string()]).chain(variants) {
        let owner = owners
            .entry(claimed.clone())
            .or_insert_with(|| name.clone());
        if owner != name {
            let message = format!("`{name}` and `{owner}` would both be called `{claimed}`");
            return Err(Error::new_spanned(name, message));
        }
    }
    Ok(())
}
