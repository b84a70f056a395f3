//! Where a file can be changed into a wrong one: one small change each, of the kinds that `cargo mutants` and its peers make.
//!
//! A mutant is written into the text as a branch that is taken only while its number is switched on, so that one build holds them
//! all ("mutant schemata", Untch, Offutt and Harrold 1993). What is in a `const`, in a test or in a macro's arguments stays as it is.

use std::ops::Range;

use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{BinOp, Expr, ReturnType, Stmt, Type, UnOp};

/// Methods that are easily taken for each other.
const OTHER_METHODS: [(&str, &str); 12] = [
    ("min", "max"),
    ("max", "min"),
    ("any", "all"),
    ("all", "any"),
    ("is_some", "is_none"),
    ("is_none", "is_some"),
    ("is_ok", "is_err"),
    ("is_err", "is_ok"),
    ("push_back", "push_front"),
    ("pop_front", "pop_back"),
    ("first_key_value", "last_key_value"),
    ("last_key_value", "first_key_value"),
];
/// Calls that nothing but speed or memory depends on.
const SPEED_ONLY: [&str; 6] = ["reserve", "shrink_to_fit", "shrink_to", "truncate_to", "flush_metrics", "prefetch"];

/// A place in a file and what stands there instead while the mutant is on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Site {
    /// The bytes that it is about.
    pub(super) at: Range<usize>,
    /// What it does, in a few words.
    pub(super) what: String,
    pub(super) change: Change,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Change {
    /// An expression that becomes another one.
    Expression(String),
    /// A statement that is left out.
    Omitted,
    /// A function that returns this at once. `at` is what is behind its opening brace.
    Returns(String),
}

/// All sites of a file, in its order; one that contains another comes first.
///
/// # Errors
/// What is wrong with the file's syntax.
pub(super) fn sites(text: &str) -> Result<Vec<Site>, String> {
    let file = syn::parse_file(text).map_err(|error| error.to_string())?;
    let mut finder = Finder { text, sites: Vec::new() };
    finder.visit_file(&file);
    Ok(finder.sites)
}

struct Finder<'a> {
    text: &'a str,
    sites: Vec<Site>,
}

impl Finder<'_> {
    fn text_of(&self, node: &impl Spanned) -> &str {
        &self.text[node.span().byte_range()]
    }

    fn expression(&mut self, node: &impl Spanned, what: String, instead: String) {
        self.sites.push(Site { at: node.span().byte_range(), what, change: Change::Expression(instead) });
    }

    /// A condition that is no comparison: one way it is never so, the other way always.
    fn condition(&mut self, condition: &Expr) {
        if matches!(condition, Expr::MethodCall(_) | Expr::Call(_) | Expr::Field(_) | Expr::Path(_)) {
            for always in ["false", "true"] {
                let what = format!("`{}` taken for {always}", short(self.text_of(condition)));
                self.expression(condition, what, always.to_owned());
            }
        }
    }

    /// What a function may return at once instead of doing anything.
    fn function(&mut self, signature: &syn::Signature, body: &syn::Block) {
        if body.stmts.is_empty() {
            return;
        }
        let values: &[&str] = match &signature.output {
            ReturnType::Default => &["()"],
            ReturnType::Type(_, returned) => match &**returned {
                Type::Path(path) => match path.path.segments.last().map(|last| last.ident.to_string()).as_deref() {
                    Some("bool") => &["true", "false"],
                    Some("Option") => &["None"],
                    Some("Vec") => &["Vec::new()"],
                    _ => return,
                },
                _ => return,
            },
        };
        let behind_brace = body.brace_token.span.open().byte_range().end;
        for value in values {
            let what = format!("`{}` returns {value} at once", signature.ident);
            self.sites.push(Site {
                at: behind_brace..behind_brace,
                what,
                change: Change::Returns((*value).to_owned()),
            });
        }
    }
}

fn short(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if line.chars().count() <= 60 { line } else { format!("{}…", line.chars().take(60).collect::<String>()) }
}

fn is_test(attributes: &[syn::Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("test")
            || attribute.path().is_ident("cfg")
                && attribute.parse_args::<syn::Ident>().is_ok_and(|argument| argument == "test")
    })
}

/// What another operator there is for one, as its users mistake it.
fn other_operators(operator: BinOp) -> &'static [&'static str] {
    match operator {
        BinOp::Eq(_) => &["!="],
        BinOp::Ne(_) => &["=="],
        BinOp::Lt(_) => &["<=", ">"],
        BinOp::Le(_) => &["<", ">"],
        BinOp::Gt(_) => &[">=", "<"],
        BinOp::Ge(_) => &[">", "<"],
        BinOp::And(_) => &["||"],
        BinOp::Or(_) => &["&&"],
        BinOp::Add(_) => &["-"],
        BinOp::Sub(_) => &["+"],
        BinOp::Mul(_) => &["+"],
        BinOp::AddAssign(_) => &["-="],
        BinOp::SubAssign(_) => &["+="],
        _ => &[],
    }
}

/// Whether a condition binds names: it cannot be taken out of its `if`.
fn binds(expression: &Expr) -> bool {
    match expression {
        Expr::Let(_) => true,
        Expr::Binary(binary) => binds(&binary.left) || binds(&binary.right),
        _ => false,
    }
}

impl<'ast> Visit<'ast> for Finder<'_> {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        let is_left = match item {
            syn::Item::Const(_) | syn::Item::Static(_) | syn::Item::Macro(_) => true,
            syn::Item::Mod(module) => is_test(&module.attrs),
            syn::Item::Fn(function) => is_test(&function.attrs) || function.sig.constness.is_some(),
            syn::Item::Impl(implementation) => is_test(&implementation.attrs),
            _ => false,
        };
        if !is_left {
            visit::visit_item(self, item);
        }
    }

    fn visit_item_fn(&mut self, function: &'ast syn::ItemFn) {
        self.function(&function.sig, &function.block);
        self.visit_block(&function.block);
    }

    fn visit_impl_item(&mut self, item: &'ast syn::ImplItem) {
        if let syn::ImplItem::Fn(function) = item
            && function.sig.constness.is_none()
            && !is_test(&function.attrs)
        {
            self.function(&function.sig, &function.block);
            self.visit_block(&function.block);
        }
    }

    fn visit_type(&mut self, _: &'ast Type) {}

    fn visit_expr_repeat(&mut self, repeat: &'ast syn::ExprRepeat) {
        self.visit_expr(&repeat.expr);
    }

    fn visit_expr_const(&mut self, _: &'ast syn::ExprConst) {}

    fn visit_stmt(&mut self, statement: &'ast Stmt) {
        if let Stmt::Expr(expression, Some(_)) = statement {
            let mut inner = expression;
            while let Expr::Try(syn::ExprTry { expr, .. }) | Expr::Await(syn::ExprAwait { base: expr, .. }) = inner {
                inner = expr;
            }
            let counts = match inner {
                Expr::MethodCall(call) => !SPEED_ONLY.contains(&call.method.to_string().as_str()),
                // Where a run came by is told for its suite's sake.
                Expr::Call(call) => !self.text_of(&call.func).ends_with("::reached"),
                Expr::Assign(_) => true,
                _ => false,
            };
            if counts {
                let what = format!("without `{}`", short(self.text_of(statement)));
                self.sites.push(Site { at: statement.span().byte_range(), what, change: Change::Omitted });
            }
        }
        visit::visit_stmt(self, statement);
    }

    fn visit_expr_if(&mut self, branch: &'ast syn::ExprIf) {
        self.condition(&branch.cond);
        visit::visit_expr_if(self, branch);
    }

    fn visit_pat_guard(&mut self, guard: &'ast syn::PatGuard) {
        self.condition(&guard.guard);
        visit::visit_pat_guard(self, guard);
    }

    fn visit_expr_binary(&mut self, binary: &'ast syn::ExprBinary) {
        if !binds(&binary.left) && !binds(&binary.right) {
            let (left, right) = (self.text_of(&binary.left).to_owned(), self.text_of(&binary.right).to_owned());
            for other in other_operators(binary.op) {
                let what = format!("`{}` with {other}", short(self.text_of(binary)));
                self.expression(binary, what, format!("{left} {other} {right}"));
            }
        }
        visit::visit_expr_binary(self, binary);
    }

    fn visit_expr_unary(&mut self, unary: &'ast syn::ExprUnary) {
        if let UnOp::Not(_) = unary.op {
            let operand = self.text_of(&unary.expr).to_owned();
            self.expression(unary, format!("`{}` without !", short(self.text_of(unary))), operand);
        }
        visit::visit_expr_unary(self, unary);
    }

    fn visit_expr_method_call(&mut self, call: &'ast syn::ExprMethodCall) {
        if let Some((name, other)) = OTHER_METHODS.iter().find(|(name, _)| call.method == *name) {
            let (whole, method) = (call.span().byte_range(), call.method.span().byte_range());
            let instead =
                format!("{}{other}{}", &self.text[whole.start..method.start], &self.text[method.end..whole.end]);
            self.expression(call, format!("`{}`: {other} for {name}", short(self.text_of(call))), instead);
        }
        visit::visit_expr_method_call(self, call);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whats(text: &str) -> Vec<String> {
        sites(text).unwrap().into_iter().map(|site| site.what).collect()
    }

    #[test]
    fn each_kind_of_place_is_found() {
        let text = "fn f(&self, a: u32) -> bool {\n    self.note(a);\n    runtime::probe(\"a place\");\n    a < 3 && !self.done\n}\n";
        assert_eq!(
            whats(text),
            [
                "`f` returns true at once",
                "`f` returns false at once",
                "without `self.note(a);`",
                "`a < 3 && !self.done` with ||",
                "`a < 3` with <=",
                "`a < 3` with >",
                "`!self.done` without !",
            ]
        );
        assert_eq!(
            whats("fn g(x: X) -> u8 { if x.ok() { x.a().min(2) } else { 0 } }"),
            ["`x.ok()` taken for false", "`x.ok()` taken for true", "`x.a().min(2)`: max for min"]
        );
    }

    #[test]
    fn what_a_compiler_computes_and_what_tests_is_left() {
        let text = "const A: u32 = 1 + 2;\nconst fn f() -> bool { 1 < 2 }\n#[cfg(test)]\nmod tests { fn f() -> bool { 1 < 2 } }\n";
        assert_eq!(whats(text), [""; 0]);
        assert_eq!(whats("fn f() -> u8 { if let Some(x) = y && x { 1 } else { 2 } }"), [""; 0]);
        assert!(sites("fn {").is_err());
    }
}
