//! A policy's expressions, compiled when the policy is read.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use apimachinery::field_path::Path;
use apimachinery::status::FieldError;
use expression::{
    CALL_COST_MAX, Decl, DeclKind, Environment, Error, Lazy, Object, ObjectField, Stored, TOTAL_COST_MAX,
    Type, Variables,
};
use serde_json::Value;

use crate::admission::conditions::{self, CONDITIONS, Compiled, ExpressionError, compile_new, compile_to};
use crate::admission::items;

/// An expression and its compilation result.
pub struct Expression {
    pub source: String,
    pub program: Compiled,
}

pub struct Validation {
    pub rule: Expression,
    pub message_rule: Option<Expression>,
    pub message: String,
    pub reason: String,
}

pub struct Mutation {
    pub json_patch: bool,
    pub rule: Expression,
}

/// All expressions of a policy.
pub struct Expressions {
    pub conditions: Vec<Expression>,
    pub variables: Vec<(String, Expression)>,
    pub validations: Vec<Validation>,
    /// Audit annotation expressions, by key.
    pub annotations: Vec<(String, Expression)>,
    pub mutations: Vec<Mutation>,
}

/// What is known of a policy besides its text.
#[derive(Default)]
pub struct Known<'a> {
    /// The CEL type of `object`, if it is more specific than `dyn`.
    pub object: Option<Type>,
    /// The CEL type of `params`, if it is more specific than `dyn`.
    pub params: Option<Type>,
    /// The expressions that are already stored. The others are held to stricter rules.
    pub stored: Stored<'a>,
}

impl Known<'_> {
    /// Compiles an expression whose result is one of `wanted`, or anything if that list is empty.
    fn compile(&self, source: &Value, environment: &Environment, wanted: &[Type]) -> Expression {
        let source = source.as_str().unwrap_or_default().to_owned();
        let program = if self.stored.contains(&source) {
            compile_to(&source, environment, wanted)
        } else {
            compile_new(&source, environment.clone(), wanted)
        };
        Expression { source, program }
    }

    /// Compiles a `messageExpression`. A new one cannot ask the authorizer.
    fn compile_message(&self, source: &Value, environment: &Environment) -> Expression {
        if self.stored.contains(source.as_str().unwrap_or_default()) {
            return self.compile(source, environment, &[Type::String]);
        }
        self.compile(source, &environment.clone().without_variable("authorizer"), &[Type::String])
    }
}

impl Expressions {
    pub fn new(spec: &Value, known: &Known<'_>) -> Expressions {
        let mut environment = CONDITIONS.clone();
        if let Some(object) = &known.object {
            environment =
                environment.variable("object", object.clone()).variable("oldObject", object.clone());
        }
        if spec["paramKind"].is_object() {
            environment = environment.variable("params", known.params.clone().unwrap_or(Type::Dyn));
        }
        let conditions = items(spec, "matchConditions")
            .map(|c| known.compile(&c["expression"], &environment, &[Type::Bool]))
            .collect();
        let mut variables: Vec<(String, Expression)> = Vec::new();
        let mut scope = environment.clone().variable("variables", members(&variables));
        for variable in items(spec, "variables") {
            let name = variable["name"].as_str().unwrap_or_default().to_owned();
            variables.push((name, known.compile(&variable["expression"], &scope, &[])));
            scope = scope.variable("variables", members(&variables));
        }
        let validations = items(spec, "validations").map(|v| {
            let given = v["messageExpression"].as_str().is_some_and(|m| !m.trim().is_empty());
            Validation {
                rule: known.compile(&v["expression"], &scope, &[Type::Bool]),
                message_rule: given.then(|| known.compile_message(&v["messageExpression"], &scope)),
                message: v["message"].as_str().unwrap_or_default().trim().to_owned(),
                reason: v["reason"].as_str().unwrap_or_default().to_owned(),
            }
        });
        let annotations = items(spec, "auditAnnotations").map(|a| {
            let value = known.compile(&a["valueExpression"], &scope, &[Type::String, Type::Null]);
            (a["key"].as_str().unwrap_or_default().to_owned(), value)
        });
        let open = scope.clone().open_messages();
        let mutations = items(spec, "mutations").map(|m| {
            let json_patch = m["patchType"] == "JSONPatch";
            let rule = if json_patch {
                let wanted = Type::list(Type::Open("JSONPatch".into()));
                known.compile(&m["jsonPatch"]["expression"], &open, &[wanted])
            } else {
                known.compile(&m["applyConfiguration"]["expression"], &open, &[Type::Open("Object".into())])
            };
            Mutation { json_patch, rule }
        });
        Expressions {
            conditions,
            validations: validations.collect(),
            annotations: annotations.collect(),
            mutations: mutations.collect(),
            variables,
        }
    }

    /// Compile errors, with their field paths below `spec`.
    pub fn errors(&self) -> Vec<FieldError> {
        let at = |list: &str, i: usize, field: &str| Path::new("spec").child(list).index(i).child(field);
        let mut all: Vec<(Path, &Expression)> = Vec::new();
        for (i, condition) in self.conditions.iter().enumerate() {
            all.push((at("matchConditions", i, "expression"), condition));
        }
        for (i, (_, variable)) in self.variables.iter().enumerate() {
            all.push((at("variables", i, "expression"), variable));
        }
        for (i, validation) in self.validations.iter().enumerate() {
            all.push((at("validations", i, "expression"), &validation.rule));
            if let Some(message) = &validation.message_rule {
                all.push((at("validations", i, "messageExpression"), message));
            }
        }
        for (i, (_, annotation)) in self.annotations.iter().enumerate() {
            all.push((at("auditAnnotations", i, "valueExpression"), annotation));
        }
        for (i, mutation) in self.mutations.iter().enumerate() {
            let field = if mutation.json_patch { "jsonPatch" } else { "applyConfiguration" };
            all.push((at("mutations", i, field).child("expression"), &mutation.rule));
        }
        let errors = all.into_iter().filter_map(|(path, expression)| {
            let why = expression.program.as_ref().err()?;
            Some(FieldError::invalid(&path, expression.source.as_str(), why.to_string()))
        });
        errors.collect()
    }
}

/// The type that a variable has for other expressions. As in upstream, objects and opaque values become `dyn`.
fn type_of_variable(result: &Type) -> Type {
    match result {
        Type::List(element) => Type::list(type_of_variable(element)),
        Type::Map(key, value) => Type::map(type_of_variable(key), type_of_variable(value)),
        Type::Object(_) | Type::Open(_) | Type::Opaque(_) | Type::Optional(_) | Type::Type(_) => Type::Dyn,
        plain => plain.clone(),
    }
}

/// The type of `variables`: an object with a field for each.
fn members(variables: &[(String, Expression)]) -> Type {
    let fields: BTreeMap<String, ObjectField> = variables
        .iter()
        .map(|(name, expression)| {
            let ty = expression.program.as_ref().map_or(Type::Dyn, |p| type_of_variable(p.output()));
            let decl = Decl { kind: DeclKind::Other(ty), nullable: true, max_elements: 0, min_size: 0 };
            (name.clone(), ObjectField { name: name.clone(), decl: Arc::new(decl) })
        })
        .collect();
    Type::Object(Arc::new(Object { name: "kubernetes.variables".into(), fields }))
}

/// How deep an evaluation may recurse, through all the variables that it is computing at once.
const HEIGHT_MAX: usize = 320;
/// What computing a variable adds to that, besides its expression.
const VARIABLE_HEIGHT: usize = 2;

/// One evaluation of a policy: the inputs of its expressions, its lazily evaluated variables, and the remaining cost
/// budget.
pub struct Evaluation<'a> {
    expressions: &'a Expressions,
    activation: Variables<'a>,
    computed: RefCell<HashMap<&'a str, Result<expression::Value<'a>, Error>>>,
    budget: Cell<u64>,
    height: Cell<usize>,
}

impl<'a> Lazy<'a> for Evaluation<'a> {
    fn member(&self, name: &str) -> Option<Result<expression::Value<'a>, Error>> {
        let (name, expression) = self.expressions.variables.iter().find(|(n, _)| n == name)?;
        if let Some(known) = self.computed.borrow().get(name.as_str()) {
            return Some(known.clone());
        }
        let value = match &expression.program {
            Ok(_) => self.run(expression).map_err(|why| match why {
                Error::Failed(why) => {
                    Error::Failed(format!("composited variable \"{name}\" fails to evaluate: {why}").into())
                }
                other => other,
            }),
            Err(why) => {
                Err(Error::Failed(format!("composited variable \"{name}\" fails to compile: {why}").into()))
            }
        };
        self.computed.borrow_mut().insert(name, value.clone());
        Some(value)
    }
}

impl<'a> Evaluation<'a> {
    pub fn new(expressions: &'a Expressions, activation: Variables<'a>) -> Evaluation<'a> {
        Evaluation {
            expressions,
            activation,
            computed: RefCell::default(),
            budget: Cell::new(TOTAL_COST_MAX),
            height: Cell::new(0),
        }
    }

    /// The value of an expression that compiles.
    pub fn run(&self, expression: &'a Expression) -> Result<expression::Value<'a>, Error> {
        let program = match &expression.program {
            Ok(program) => program,
            Err(why) => return Err(Error::Failed(why.to_string().into())),
        };
        let limit = self.budget.get().min(CALL_COST_MAX);
        let below = self.height.get();
        let height = below + VARIABLE_HEIGHT + program.height();
        if height > HEIGHT_MAX {
            return Err(Error::Failed("variables are nested too deeply".into()));
        }
        self.height.set(height);
        let evaluated = program.evaluate_lazily(&self.activation, "variables", self, limit);
        self.height.set(below);
        self.budget.set(self.budget.get().saturating_sub(evaluated.cost));
        evaluated.value
    }

    /// As [`Evaluation::run`], with an error for users.
    pub fn value(&self, expression: &'a Expression) -> Result<expression::Value<'a>, ExpressionError> {
        if let Err(why) = &expression.program {
            return Err(ExpressionError::Compile(why.clone()));
        }
        self.run(expression).map_err(|why| conditions::failure(&expression.source, &why))
    }
}
