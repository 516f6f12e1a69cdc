//! An implementation of the Common Expression Language (CEL) as Kubernetes uses it (cel.dev; KEP-2876): parsing, type
//! checking, cost estimation, evaluation within a budget, Kubernetes' function libraries, and CRD validation rules.
//!
//! The crate is pure: it does no I/O and reads no clock. JSON data is accessed in place. An expression is limited in
//! length and depth. An evaluation is limited in cost, and in the depth and size of the values that it builds.
//!
//! An expression passes `parser`, `checker` (types, with cel-go's messages), `cost` (the estimate before
//! evaluation) and `eval`. `library` has Kubernetes' functions, and `rules` runs `x-kubernetes-validations`.
//!
//! The language is implemented here because the library that was tried had no type checker. It could reproduce
//! neither cel-go's compile errors nor upstream's cost estimates, and both appear in API responses.

#![forbid(unsafe_code)]

mod allowance;
mod checker;
mod cost;
mod declarations;
pub mod devices;
mod eval;
mod lexer;
mod library;
mod parser;
pub mod rules;
pub mod schema;
mod stored;
mod syntax;
mod types;
mod value;

use std::sync::Arc;

pub use cost::Range as Cost;
pub use declarations::{AUTHORIZER, DECISION, GROUP_CHECK, PATH_CHECK, RESOURCE_CHECK};
pub use eval::{Lazy, Variables};
pub use stored::Stored;
pub use syntax::CompileError;
pub use types::{Decl, DeclKind, ListType, Object, ObjectField, Type, escape, is_identifier, unescape};
pub use value::semver::SemverError;
pub use value::{Error, List, Map, Opaque, Text, Value, fail};

/// The CEL cost limit for one evaluation of one expression (upstream's PerCallLimit).
pub const CALL_COST_MAX: u64 = 1_000_000;
/// The CEL cost limit for all evaluations for one object's CRD validation rules or one admission policy binding, taken
/// together.
pub const TOTAL_COST_MAX: u64 = 10_000_000;
/// The CEL cost limit for all match conditions of one webhook or policy, taken together.
pub const CONDITIONS_COST_MAX: u64 = 2_500_000;

/// The variables and the optional syntax that an expression may use.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    variables: Vec<(String, Type)>,
    open_messages: bool,
    bindings: bool,
    is_new: bool,
}

impl Environment {
    /// Declares a variable of the type `ty`. It replaces an earlier variable of the same name.
    pub fn variable(mut self, name: &str, ty: Type) -> Environment {
        self.variables.retain(|(n, _)| n != name);
        self.variables.push((name.to_owned(), ty));
        self
    }

    /// Removes the variable `name`, and the variables below it, such as `name.part`.
    pub fn without_variable(mut self, name: &str) -> Environment {
        self.variables.retain(|(declared, _)| declared.split('.').next() != Some(name));
        self
    }

    /// Hides the functions that only a [`Stored`] expression may use.
    pub fn for_new_expression(mut self) -> Environment {
        self.is_new = true;
        self
    }

    /// Allows the message literals used in the mutations of a MutatingAdmissionPolicy: `Object{…}` and `JSONPatch{…}`.
    pub fn open_messages(mut self) -> Environment {
        self.open_messages = true;
        self
    }

    /// Allows `cel.bind(name, value, expression)`.
    pub fn bindings(mut self) -> Environment {
        self.bindings = true;
        self
    }
}

/// A parsed and type-checked expression, ready to be evaluated.
#[derive(Debug)]
pub struct Program {
    root: syntax::Expr,
    facts: checker::Facts,
}

/// The result and cost of an evaluation.
pub struct Evaluated<'a> {
    pub value: Result<Value<'a>, Error>,
    pub cost: u64,
}

impl Program {
    /// Parses and type-checks an expression. Errors are formatted like cel-go's, with source positions.
    pub fn compile(source: &str, environment: &Environment) -> Result<Program, CompileError> {
        let parser::Parsed { mut root, ids } = parser::parse(source, environment.bindings)?;
        let checked = checker::check(
            &mut root,
            ids,
            &environment.variables,
            environment.open_messages,
            environment.is_new,
        );
        let facts = checked.map_err(|problems| CompileError::Type(syntax::render(source, problems)))?;
        Ok(Program { root, facts })
    }

    /// The height of the expression's syntax tree, which is how deep its evaluation recurses.
    pub fn height(&self) -> usize {
        self.root.depth.into()
    }

    /// The type of the expression's result.
    pub fn output(&self) -> &Type {
        &self.facts.types[self.root.id]
    }

    /// Whether the expression refers to `variable`.
    pub fn uses(&self, variable: &str) -> bool {
        self.facts.variables.iter().any(|v| v == variable)
    }

    /// Whether the expression selects `field` of `variable`, as `variable.field` or `variable.?field`.
    pub fn selects(&self, variable: &str, field: &str) -> bool {
        self.root.selects(variable, field)
    }

    /// Estimates the expression's lowest and highest cost without evaluating it. `data` describes the shape and size
    /// limits of the variables; with `None` they are unknown.
    pub fn estimate(&self, data: Option<&Arc<Decl>>) -> Cost {
        cost::estimate(&self.root, &self.facts, data)
    }

    /// Evaluates the expression. The evaluation fails once its cost exceeds `limit`.
    pub fn evaluate<'a>(&'a self, variables: &Variables<'a>, limit: u64) -> Evaluated<'a> {
        let mut evaluation = eval::Evaluation::new(&self.facts, variables, None, limit);
        let value = evaluation.eval(&self.root);
        Evaluated { value, cost: evaluation.cost }
    }

    /// Like [`Program::evaluate`], with one more variable, `name`. `members` computes each member of that variable only
    /// when the expression reads it.
    pub fn evaluate_lazily<'a>(
        &'a self,
        variables: &Variables<'a>,
        name: &str,
        members: &dyn Lazy<'a>,
        limit: u64,
    ) -> Evaluated<'a> {
        let mut evaluation = eval::Evaluation::new(&self.facts, variables, Some((name, members)), limit);
        let value = evaluation.eval(&self.root);
        Evaluated { value, cost: evaluation.cost }
    }
}

#[cfg(test)]
mod tests;
