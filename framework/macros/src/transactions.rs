//! Lets `context.transaction(self, …)` restore all fields.
//!
//! The public method only requires `Serialize` of its state, so it can't decode an image of it. In
//! the block we know that the state is the service, and call a variant that can.

use syn::visit_mut::{self, VisitMut};
use syn::{Expr, ExprMethodCall, Ident, ImplItemFn, Item, Pat, UnOp};

use crate::method::typed_parameters;
use crate::root::Root;
use crate::types::is_named_context;

/// The variables that hold the service and the context.
struct Scope {
    state: Option<Ident>,
    context: Option<Ident>,
}

pub(crate) fn restore_fields(function: &mut ImplItemFn, root: &Root, imports_context: bool) {
    let parameters = typed_parameters(&function.sig);
    let context = parameters
        .into_iter()
        .find(|it| is_named_context(&it.ty, root, imports_context));
    let mut scope = Scope {
        state: function.sig.receiver().map(|it| it.self_token.into()),
        context: context.and_then(|it| name_of(&it.pat)),
    };
    scope.visit_block_mut(&mut function.block);
}

impl VisitMut for Scope {
    fn visit_item_mut(&mut self, _: &mut Item) {}

    fn visit_expr_method_call_mut(&mut self, call: &mut ExprMethodCall) {
        let is_ours = call.method == "transaction"
            && call.turbofish.is_none()
            && call.args.len() == 2
            && is(&call.receiver, self.context.as_ref())
            && is(&call.args[0], self.state.as_ref());
        if !is_ours {
            return visit_mut::visit_expr_method_call_mut(self, call);
        }

        call.method = Ident::new("restoring_transaction", call.method.span());
        if let Expr::Closure(closure) = &mut call.args[1] {
            let mut names = closure.inputs.iter().map(name_of);
            let mut inner = Self {
                state: names.next().flatten(),
                context: names.next().flatten(),
            };
            inner.visit_expr_mut(&mut closure.body);
        }
    }
}

fn name_of(pattern: &Pat) -> Option<Ident> {
    match pattern {
        Pat::Ident(it) => Some(it.ident.clone()),
        Pat::Type(it) => name_of(&it.pat),
        _ => None,
    }
}

/// Whether `expr` is the reference `name`, or reborrows it.
fn is(expr: &Expr, name: Option<&Ident>) -> bool {
    match expr {
        Expr::Path(it) => name.is_some_and(|name| it.path.is_ident(name)),
        Expr::Reference(it) => {
            matches!(&*it.expr, Expr::Unary(it) if matches!(it.op, UnOp::Deref(_)) && is(&it.expr, name))
        }
        _ => false,
    }
}
