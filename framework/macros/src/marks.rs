//! Marks each place where a function may change a field of `self`.
//!
//! If a write fails before any mark has run, the node knows that only rows, timers and events need
//! undoing. A needless mark costs time, but a missing one would keep a change, so whatever we don't
//! recognize is marked. The result must compile whenever the original does, which is why most marks
//! borrow nothing and precede the whole statement. See docs/internals/protocol/rollback.md#marks.

use std::collections::BTreeMap;

use proc_macro2::{Span, TokenStream, TokenTree};
use quote::{ToTokens as _, quote};
use syn::punctuated::Punctuated;
use syn::visit_mut::{self, VisitMut};
use syn::{
    Arm, BinOp, Block, Expr, ExprMethodCall, Ident, ImplItem, ImplItemFn, Item, Macro, Stmt, Token,
    UnOp, parse_quote,
};

use crate::method::borrows_mutably;

use crate::root::Root;

/// Macros that take ordinary expressions, and do no more than read them.
const PLAIN_MACROS: &str = "anyhow assert assert_eq assert_ne bail debug_assert debug_assert_eq \
    debug_assert_ne ensure eprintln format panic println unreachable vec";

/// The functions of the block that take `self`, and whether they may change it.
pub(crate) struct Helpers(BTreeMap<Ident, bool>);

impl Helpers {
    pub(crate) fn of(items: &[ImplItem]) -> Self {
        let helpers = items.iter().filter_map(|item| match item {
            ImplItem::Fn(function) if can_be_marked(function) => {
                let is_mutable = borrows_mutably(function.sig.receiver()?)?;
                Some((function.sig.ident.clone(), is_mutable))
            }
            _ => None,
        });
        Self(helpers.collect())
    }
}

/// A `const fn` can't call a mark, and an `async fn` may run on another thread.
fn can_be_marked(function: &ImplItemFn) -> bool {
    function.sig.constness.is_none() && function.sig.asyncness.is_none()
}

pub(crate) fn mark(function: &mut ImplItemFn, helpers: &Helpers, root: &Root) {
    if helpers.0.get(&function.sig.ident) != Some(&true) {
        return;
    }
    let mut marker = Marker {
        helpers,
        root,
        marks: Vec::new(),
        is_frozen: false,
        binds_mutably: contains(function.block.to_token_stream(), &["ref", "mut"]),
    };
    marker.visit_block_mut(&mut function.block);
}

struct Marker<'a> {
    helpers: &'a Helpers,
    root: &'a Root,
    /// The marks that must run before the current statement.
    marks: Vec<Stmt>,
    /// Set in a closure, which may run on another thread, and in a macro's arguments. All their
    /// marks go before the enclosing statement.
    is_frozen: bool,
    /// Whether a pattern may borrow a field mutably that looks as if it were only read.
    binds_mutably: bool,
}

impl Marker<'_> {
    fn touch(&mut self) {
        self.marks.push(touch(self.root));
    }

    /// Returns the marks that must precede `node`.
    fn marks_for<T: quote::ToTokens>(
        &mut self,
        node: &mut T,
        visit: fn(&mut Self, &mut T),
    ) -> Vec<Stmt> {
        let outer = std::mem::take(&mut self.marks);
        visit(self, node);
        let marks = std::mem::replace(&mut self.marks, outer);
        // A mark names a field, which may not exist in this configuration.
        if !marks.is_empty() && contains(node.to_token_stream(), &["cfg"]) {
            return vec![touch(self.root)];
        }
        marks
    }

    fn frozen(&mut self, visit: impl FnOnce(&mut Self)) {
        let outer = std::mem::replace(&mut self.is_frozen, true);
        visit(self);
        self.is_frozen = outer;
    }

    /// Visits the indexes in a place, but not the place itself.
    fn visit_indexes(&mut self, place: &mut Expr) {
        match place {
            Expr::Index(it) => {
                self.visit_expr_mut(&mut it.index);
                self.visit_indexes(&mut it.expr);
            }
            Expr::Field(it) => self.visit_indexes(&mut it.base),
            Expr::Group(it) => self.visit_indexes(&mut it.expr),
            Expr::Paren(it) => self.visit_indexes(&mut it.expr),
            Expr::Unary(it) => self.visit_indexes(&mut it.expr),
            _ => {}
        }
    }

    fn visit_changed(&mut self, place: &mut Expr) {
        if is_in_self(place) {
            self.touch();
            self.visit_indexes(place);
        } else {
            self.visit_expr_mut(place);
        }
    }

    /// Returns the assignment with its mark as late as possible, because the right side may fail.
    fn assign(&mut self, left: &mut Expr, operator: TokenStream, right: &mut Expr) -> Option<Expr> {
        self.visit_expr_mut(right);
        if self.is_frozen || !is_in_self(left) {
            let is_pattern = matches!(
                left,
                Expr::Array(_) | Expr::Call(_) | Expr::Struct(_) | Expr::Tuple(_)
            );
            if is_pattern && contains(left.to_token_stream(), &["self"]) {
                self.touch();
            }
            self.visit_changed(left);
            return None;
        }

        let Some(path) = field_path(left).filter(|path| !path.is_empty()) else {
            self.visit_indexes(left);
            let touch = touch(self.root);
            return Some(parse_quote!({ #left #operator #right; #touch }));
        };
        let mark = mark_field(
            self.root,
            &path,
            quote!(assign(&#left, |__state: &mut Self| &mut __state #path)),
        );
        let value = Ident::new("__value", Span::mixed_site());
        // Both forms evaluate the right side first, since it may still borrow the field. Only the
        // first lets the field's type guide its inference, and only the second suits `+=`.
        Some(if operator.to_string() == "=" {
            parse_quote!(*{ #mark &mut #left } = #right)
        } else {
            parse_quote!(match (#right) { #value => { #mark #left #operator #value } })
        })
    }

    /// Handles a call whose receiver is `self` or part of it, and may return its replacement.
    fn call(&mut self, call: &mut ExprMethodCall) -> Option<Expr> {
        call.args.iter_mut().for_each(|it| self.visit_expr_mut(it));
        let Some(path) = field_path(&call.receiver) else {
            self.visit_changed(&mut call.receiver);
            return None;
        };
        if path.is_empty() {
            // A helper has its own marks, but they only count on this thread.
            match self.helpers.0.get(&call.method) {
                Some(is_mutable) if !(*is_mutable && self.is_frozen) => {}
                _ => self.touch(),
            }
            return None;
        }

        let method = call.method.to_string();
        let change = match (&*method, call.args.len()) {
            ("get_mut" | "remove", 1) => Some(quote!(change_borrowed)),
            ("entry", 1) | ("insert", 2) => Some(quote!(change_owned)),
            _ => None,
        };
        let Some(change) = change.filter(|_| !self.is_frozen && can_be_bound(&call.args[0])) else {
            self.marks
                .push(mark_field(self.root, &path, quote!(call(#method))));
            return None;
        };

        let map = call.receiver.clone();
        let mark = |key: &Expr| {
            let find = quote!(|__state: &mut Self| &mut __state #path);
            mark_field(
                self.root,
                &path,
                quote!(with_key(&(#key)).#change(&#map, &(#key), #find)),
            )
        };
        // Binding a variable would move it, even if it is a `&mut` that the call only reborrows.
        if is_variable(&call.args[0]) {
            let mark = mark(&call.args[0]);
            return Some(parse_quote!(({ #mark #call })));
        }
        let name = Ident::new("__key", Span::mixed_site());
        let key = std::mem::replace(&mut call.args[0], parse_quote!(#name));
        let mark = mark(&call.args[0]);
        Some(parse_quote!((match (#key) { #name => { #mark #call } })))
    }
}

impl VisitMut for Marker<'_> {
    fn visit_item_mut(&mut self, item: &mut Item) {
        // Other items can't use our `self`.
        if let Item::Macro(item) = item {
            self.visit_macro_mut(&mut item.mac);
        }
    }

    fn visit_block_mut(&mut self, block: &mut Block) {
        if self.is_frozen {
            return visit_mut::visit_block_mut(self, block);
        }
        for mut statement in std::mem::take(&mut block.stmts) {
            block
                .stmts
                .extend(self.marks_for(&mut statement, Self::visit_stmt_mut));
            block.stmts.push(statement);
        }
    }

    fn visit_arm_mut(&mut self, arm: &mut Arm) {
        if self.is_frozen {
            return visit_mut::visit_arm_mut(self, arm);
        }
        self.visit_pat_mut(&mut arm.pat);
        let marks = self.marks_for(&mut *arm.body, Self::visit_expr_mut);
        if !marks.is_empty() {
            let body = &arm.body;
            *arm.body = parse_quote!({ #(#marks)* #body });
        }
    }

    fn visit_macro_mut(&mut self, call: &mut Macro) {
        let name = call.path.segments.last().map(|it| it.ident.to_string());
        let is_plain = PLAIN_MACROS
            .split(' ')
            .any(|it| Some(it) == name.as_deref());
        match call.parse_body_with(Punctuated::<Expr, Token![,]>::parse_terminated) {
            Ok(mut arguments) if is_plain => {
                self.frozen(|this| arguments.iter_mut().for_each(|it| this.visit_expr_mut(it)));
            }
            _ if contains(call.tokens.clone(), &["self"]) => self.touch(),
            _ => {}
        }
    }

    fn visit_expr_mut(&mut self, expr: &mut Expr) {
        if is_in_self(expr) {
            // `self` alone is a mutable reference, which may go anywhere.
            if self.binds_mutably || field_path(expr).is_some_and(|path| path.is_empty()) {
                self.touch();
            }
            return self.visit_indexes(expr);
        }

        let replacement = match expr {
            Expr::Assign(it) if it.attrs.is_empty() => {
                self.assign(&mut it.left, it.eq_token.to_token_stream(), &mut it.right)
            }
            Expr::Binary(it) if it.attrs.is_empty() && assigns(it.op) => {
                self.assign(&mut it.left, it.op.to_token_stream(), &mut it.right)
            }
            Expr::MethodCall(it) if it.attrs.is_empty() && is_in_self(&it.receiver) => {
                self.call(it)
            }
            _ => {
                let is_change = match &*expr {
                    Expr::Assign(it) => contains(it.left.to_token_stream(), &["self"]),
                    Expr::Binary(it) => assigns(it.op) && is_in_self(&it.left),
                    Expr::Call(it) => is_in_self(&it.func),
                    Expr::MethodCall(it) => is_in_self(&it.receiver),
                    Expr::RawAddr(it) => is_in_self(&it.expr),
                    Expr::Reference(it) => it.mutability.is_some() && is_in_self(&it.expr),
                    _ => false,
                };
                if is_change {
                    self.touch();
                }
                if matches!(expr, Expr::Async(_) | Expr::Closure(_)) {
                    self.frozen(|this| visit_mut::visit_expr_mut(this, expr));
                } else {
                    visit_mut::visit_expr_mut(self, expr);
                }
                None
            }
        };
        if let Some(replacement) = replacement {
            *expr = replacement;
        }
    }
}

fn touch(root: &Root) -> Stmt {
    parse_quote!(#root::methods::__private::touch();)
}

fn mark_field(root: &Root, path: &TokenStream, mark: TokenStream) -> Stmt {
    parse_quote!({
        use #root::methods::__private::Unknown as _;
        #root::methods::__private::Field::of(|__state: &Self| &__state #path).#mark;
    };)
}

/// Whether `expr` is `self`, or a place inside it.
fn is_in_self(expr: &Expr) -> bool {
    match expr {
        Expr::Field(it) => is_in_self(&it.base),
        Expr::Group(it) => is_in_self(&it.expr),
        Expr::Index(it) => is_in_self(&it.expr),
        Expr::Paren(it) => is_in_self(&it.expr),
        Expr::Path(it) => it.path.is_ident("self"),
        Expr::Unary(it) => matches!(it.op, UnOp::Deref(_)) && is_in_self(&it.expr),
        _ => false,
    }
}

/// Returns `.a.b` for `self.a.b`, and nothing for `self`.
fn field_path(expr: &Expr) -> Option<TokenStream> {
    match expr {
        Expr::Field(it) => {
            let (path, member) = (field_path(&it.base)?, &it.member);
            Some(quote!(#path.#member))
        }
        Expr::Group(it) => field_path(&it.expr),
        Expr::Paren(it) => field_path(&it.expr),
        Expr::Path(it) => it.path.is_ident("self").then(TokenStream::new),
        _ => None,
    }
}

/// Whether `expr` is a variable or one of its fields, so that naming it twice is harmless.
fn is_variable(expr: &Expr) -> bool {
    match expr {
        Expr::Field(it) => is_variable(&it.base),
        Expr::Path(it) => it.path.get_ident().is_some_and(|name| {
            // `None` or a constant would have no type on its own.
            !name.to_string().starts_with(char::is_uppercase)
        }),
        _ => false,
    }
}

/// A closure loses its signature when it is bound to a variable.
fn can_be_bound(key: &Expr) -> bool {
    !matches!(key, Expr::Closure(_))
}

fn assigns(operator: BinOp) -> bool {
    let text = operator.to_token_stream().to_string();
    text.ends_with('=') && !["==", "!=", "<=", ">="].contains(&&*text)
}

/// Whether these `words` follow one another somewhere in `tokens`.
fn contains(tokens: TokenStream, words: &[&str]) -> bool {
    let tokens = Vec::from_iter(tokens);
    let is_word =
        |(token, word): (&TokenTree, &&str)| matches!(token, TokenTree::Ident(it) if it == word);
    let is_inside =
        |token: &TokenTree| matches!(token, TokenTree::Group(it) if contains(it.stream(), words));
    tokens
        .windows(words.len())
        .any(|window| window.iter().zip(words).all(is_word))
        || tokens.iter().any(is_inside)
}
