//! Structured output: constrains decoding to a JSON schema by telling the engine which tokens may come next.
//!
//! The JSON of the built-in engine is compact: whitespace between its elements is not allowed, because small models would generate it
//! endlessly. Only tool calls may have single spaces.

pub(super) mod call_list;
mod guided_constraint;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock, OnceLock};

use helixflow_engine::kv::CacheSalt;
use helixflow_engine::sampling::{ConstraintFailure, TokenConstraint};
use helixflow_model::TokenId;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_text::{CallMatcher, GrammarError, SchemaGuide, Tokenizer, grammar_factory};
use llguidance::api::TopLevelGrammar;
use llguidance::{JsonCompileOptions, Matcher, ParserFactory};
use serde_json::Value;
use tonic::Status;

use crate::shard::slow_work::SlowWork;
use guided_constraint::{Grammar, GuidedConstraint};

/// The longest schema in bytes. The gateway has removed its annotations, so this holds more than a thousand usual tools.
const MAX_SCHEMA_BYTES: usize = 1 << 20;
/// A short schema can take as long to compile as a long one, so it counts as this many bytes while it waits.
const MIN_QUEUED_BYTES: usize = 128 << 10;
/// The library follows references by recursion, and has no limit of its own that a stack could hold. A schema with a thousand
/// definitions reaches about half of this bound on the depth.
const MAX_DEPTH: usize = 10_000;
/// An unoptimised build needs up to 20 KiB for each level.
const COMPILER_STACK_BYTES: usize = MAX_DEPTH * (32 << 10);
/// The field of the client's request that has the schema.
const FIELD: &str = "response_format";
/// The library allows a number of steps until the next look at the allowed tokens.
const TOKENS_BETWEEN_LOOKS: usize = 32;

/// Two schemas are compiled at a time, and some may wait. The library's own limits end each after seconds.
static COMPILER: LazyLock<SlowWork> = LazyLock::new(|| {
    SlowWork::new("schema compiler", 2, 32 * (MIN_QUEUED_BYTES >> 10)).with_stack(COMPILER_STACK_BYTES)
});

/// The grammars of calls are also compiled for attached engines, which take hundreds of requests at once.
static CALL_COMPILER: LazyLock<SlowWork> = LazyLock::new(|| {
    SlowWork::new("call compiler", 4, 1024 * (MIN_QUEUED_BYTES >> 10)).with_stack(COMPILER_STACK_BYTES)
});

/// Compiles schemas for the vocabulary of one model.
pub(super) struct SchemaCompiler {
    tokenizer: Arc<Tokenizer>,
    /// Built for the first request that needs it.
    factory: OnceLock<Result<ParserFactory, GrammarError>>,
}

/// The whitespace that may stand between the elements of a JSON text.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Whitespace {
    None,
    /// An optional space after each comma and colon, and a line break at the end.
    AfterSeparators,
    Any,
}

/// Reads the schema of a request; `None` if it has none.
pub(crate) fn read_schema(text: &str) -> Result<Option<Value>, Status> {
    let bytes = text.len();
    if bytes == 0 {
        return Ok(None);
    }
    if bytes > MAX_SCHEMA_BYTES {
        return Err(refusal(format!("has {bytes} bytes, more than {MAX_SCHEMA_BYTES}; shorten it")));
    }

    let schema: Value =
        serde_json::from_str(text).map_err(|error| refusal(format!("is not JSON: {error}")))?;
    if !schema.is_object() {
        return Err(refusal("must be an object, as in {\"type\": \"object\"}"));
    }

    Ok(Some(schema))
}

/// Returns a constraint for each choice, after the tokens that it has generated already.
pub(super) async fn constraints(
    schemas: &Arc<SchemaCompiler>,
    schema: &Value,
    guide: Option<SchemaGuide>,
    generated: &[Vec<TokenId>],
    choices: u32,
    tenant: CacheSalt,
) -> Result<Vec<Box<dyn TokenConstraint>>, Status> {
    check_depth(schema)?;
    let schemas = Arc::clone(schemas);
    let schema = schema.clone();
    let mut generated = generated.to_vec();
    generated.resize(choices as usize, Vec::new());

    let is_for_calls = guide.as_ref().is_some_and(SchemaGuide::is_for_calls);
    let compiler = if is_for_calls { &CALL_COMPILER } else { &COMPILER };
    let compiled = compiler.run(tenant, queued_bytes(&schema), move |_| {
        let start = schemas.constraint(schema, guide)?;
        generated.iter().map(|tokens| after(start.clone(), tokens)).collect()
    });
    compiled.await?
}

/// Returns the state of a schema after each of these beginnings of a JSON text from an attached engine. There is none for an empty one,
/// and none if the engine's grammar allows more than this library's, such as another order of the properties.
pub(super) async fn states_after(
    schemas: &Arc<SchemaCompiler>,
    schema: &Value,
    beginnings: Vec<Vec<TokenId>>,
    tenant: CacheSalt,
) -> Result<Vec<Option<Box<dyn TokenConstraint>>>, Status> {
    if beginnings.iter().all(Vec::is_empty) || check_depth(schema).is_err() {
        return Ok(Vec::new());
    }

    let schemas = Arc::clone(schemas);
    let schema = schema.clone();
    let compiled = COMPILER.run(tenant, queued_bytes(&schema), move |_| {
        let start = schemas.compile(schema, Whitespace::Any).ok().map(JsonConstraint);
        let state = |tokens: &Vec<TokenId>| {
            after(start.as_ref().filter(|_| !tokens.is_empty())?.boxed_clone(), tokens).ok()
        };
        beginnings.iter().map(state).collect()
    });
    compiled.await
}

fn queued_bytes(schema: &Value) -> usize {
    schema.to_string().len().max(MIN_QUEUED_BYTES)
}

fn check_depth(schema: &Value) -> Result<(), Status> {
    let mut depths = BTreeMap::new();
    find_references(schema, 0, &mut depths);

    // Each target is entered once, so no chain is deeper than all references in a row.
    if depths.values().sum::<usize>() > MAX_DEPTH {
        return Err(refusal(format!(
            "refers to {} definitions, which is too many; inline some",
            depths.len()
        )));
    }

    Ok(())
}

/// Records the greatest depth at which each target is referred to.
fn find_references<'a>(value: &'a Value, depth: usize, depths: &mut BTreeMap<&'a str, usize>) {
    if let Some(target) = value["$ref"].as_str() {
        let greatest = depths.entry(target).or_default();
        *greatest = depth.max(*greatest);
    }

    let members = value.as_object().into_iter().flat_map(|members| members.values());
    members
        .chain(value.as_array().into_iter().flatten())
        .for_each(|inner| find_references(inner, depth + 1, depths));
}

fn refusal(problem: impl fmt::Display) -> Status {
    invalid_argument(FIELD, format!("the JSON schema {problem}"))
}

fn not_compiled(reason: &str) -> Status {
    // The library's advice names an option that clients cannot set.
    let reason = reason.split(". Enable '").next().unwrap_or_default();
    let is_unenforceable = ["Unimplemented", "supported"].iter().any(|word| reason.contains(word));
    let advice = if is_unenforceable { "; remove that keyword, or set strict to false" } else { "" };
    refusal(format!("cannot be compiled: {reason}{advice}"))
}

impl SchemaCompiler {
    pub(super) fn new(tokenizer: Arc<Tokenizer>) -> Self {
        Self { tokenizer, factory: OnceLock::new() }
    }

    fn factory(&self) -> Result<&ParserFactory, Status> {
        let factory = self.factory.get_or_init(|| grammar_factory(&self.tokenizer)).as_ref();
        factory.map_err(|error| refusal(format!("does not work with this model: {error}")))
    }

    fn constraint(
        &self,
        schema: Value,
        guide: Option<SchemaGuide>,
    ) -> Result<Box<dyn TokenConstraint>, Status> {
        let json = |schema, whitespace| self.compile(schema, whitespace).map(JsonConstraint).map(Box::new);
        let Some(guide) = guide else { return Ok(json(schema, Whitespace::None)?) };
        let grammar = if guide.is_for_calls() {
            let calls = CallMatcher::new(self.factory()?, &guide, &schema);
            Grammar::Calls(Box::new(calls.map_err(|error| not_compiled(&error.0))?))
        } else {
            let whitespace =
                if guide.is_call_list() { Whitespace::AfterSeparators } else { Whitespace::None };
            Grammar::Answer(json(schema, whitespace)?)
        };
        Ok(Box::new(GuidedConstraint::new(guide, grammar, &self.tokenizer)))
    }

    fn compile(&self, mut schema: Value, whitespace: Whitespace) -> Result<Matcher, Status> {
        let factory = self.factory()?;
        let space = if whitespace == Whitespace::AfterSeparators { " ?" } else { "" };
        JsonCompileOptions {
            item_separator: format!(",{space}"),
            key_separator: format!(":{space}"),
            whitespace_flexible: whitespace == Whitespace::Any,
            ..JsonCompileOptions::default()
        }
        .apply_to(&mut schema);

        let parser = factory.create_parser(match whitespace {
            Whitespace::AfterSeparators => {
                TopLevelGrammar::from_lark(format!("start: call \"\\n\"?\ncall: %json {schema}"))
            }
            Whitespace::None | Whitespace::Any => TopLevelGrammar::from_json_schema(schema),
        });
        let parser = parser.map_err(|error| not_compiled(&GrammarError::new(error).0))?;
        let mut matcher = Matcher::new(Ok(parser));

        // Some schemas turn out only now to have too many alternatives, or no answer at all.
        matcher
            .compute_mask()
            .map_err(|error| refusal(format!("allows no valid output: {}", GrammarError::new(error))))?;
        Ok(matcher)
    }
}

fn failure(error: impl fmt::Display) -> ConstraintFailure {
    ConstraintFailure(GrammarError::new(error).0)
}

/// The state of one choice.
#[derive(Clone)]
struct JsonConstraint(Matcher);

/// Returns the state after some tokens.
fn after(
    mut state: Box<dyn TokenConstraint>,
    tokens: &[TokenId],
) -> Result<Box<dyn TokenConstraint>, Status> {
    let lost = |error: ConstraintFailure| status(Reason::CannotResume, error.to_string());
    for (index, token) in tokens.iter().enumerate() {
        // The grammar of llama.cpp allows whitespace after the JSON text.
        if state.is_finished() {
            break;
        }

        state.push(*token).map_err(lost)?;
        if index % TOKENS_BETWEEN_LOOKS == TOKENS_BETWEEN_LOOKS - 1 {
            state.allowed().map_err(lost)?;
        }
    }

    Ok(state)
}

impl fmt::Debug for JsonConstraint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("JsonConstraint")
    }
}

impl TokenConstraint for JsonConstraint {
    fn allowed(&mut self) -> Result<Vec<u32>, ConstraintFailure> {
        let tokens = self.0.compute_mask().map_err(failure)?;
        Ok(tokens.as_slice().to_vec())
    }

    fn push(&mut self, token: TokenId) -> Result<(), ConstraintFailure> {
        self.0.consume_token(token.0).map_err(failure)
    }

    fn is_finished(&self) -> bool {
        self.0.is_stopped()
    }

    fn boxed_clone(&self) -> Box<dyn TokenConstraint> {
        Box::new(self.clone())
    }
}
