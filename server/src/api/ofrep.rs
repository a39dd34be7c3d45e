//! The OpenFeature Remote Evaluation Protocol (OFREP): evaluates one flag or all flags for a context.
//!
//! Providers can add headers but no query, so headers select the keyspace, prefix and level.

use axum::Json;
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use quorate_client::flags::{EvaluationContext, FLAGS_PREFIX, Flag, FlagErrorCode, evaluate_one};
use quorate_documents::text_of;
use quorate_gateway::GatewayError;
use quorate_gateway::request::consistency::ladder_to_wire;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::{Ladder, Mode, RESERVED_PREFIX};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::error::ApiError;
use super::request::ApiRequest;
use super::response::{receipt_headers, tagged_json};

/// Maximum size of a request's body.
const CONTEXT_MAX_BYTES: usize = 16 << 10;
/// Maximum length of a list in a context. A condition compares each element with each of its values.
const CONTEXT_LIST_MAX: usize = 256;
/// Maximum size of one definition. Parsing takes about a hundred times as much memory.
const FLAG_MAX_BYTES: usize = 256 << 10;
/// Maximum size of all definitions of a bulk evaluation.
const FLAGS_MAX_BYTES: usize = 4 << 20;
/// Limits the requests whose flags are parsed and evaluated at a time.
static EVALUATIONS: Semaphore = Semaphore::const_new(4);

/// Why a request produced no evaluation.
enum Failure {
    InvalidContext(String),
    General(ApiError),
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::General(error)
    }
}

impl Failure {
    fn respond(self, name: Option<&str>) -> Response {
        match self {
            Self::InvalidContext(problem) => {
                let body = error_json(name, FlagErrorCode::InvalidContext.as_str(), &problem);
                (StatusCode::BAD_REQUEST, Json(body)).into_response()
            }
            Self::General(error) => error.respond_with(error_json(name, "GENERAL", &error.message)),
        }
    }
}

/// Evaluates one flag.
pub(super) async fn evaluate(request: ApiRequest, body: Body) -> Response {
    let key = request.path_after("/ofrep/v1/evaluate/flags/");
    let name = String::from_utf8_lossy(&key).into_owned();
    let evaluated = async {
        let context = read_context(&request, body).await?;
        let flags = flags_scan(&request)?;
        let get = Request::Get(v1::GetRequest {
            keyspace: flags.keyspace,
            key: [flags.prefix, key].concat().into(),
            consistency: flags.consistency,
            at_revision: 0,
            with_lease: false,
        });
        let got: v1::GetResponse = request.serve(get, request.context()?).await?;
        let (name, definition) = (name.clone(), got.entry.map(|entry| entry.value));
        let is_stale = may_be_outdated(got.receipt.as_ref());
        let work = move |_| Some(evaluation_json(&name, definition.as_deref(), &context));
        let result = marked(run_blocking(&request, work).await?, is_stale);
        let status = match result["errorCode"].as_str() {
            None => StatusCode::OK,
            Some(code) if code == FlagErrorCode::FlagNotFound.as_str() => StatusCode::NOT_FOUND,
            Some(_) => StatusCode::BAD_REQUEST,
        };
        Ok((status, receipt_headers(got.receipt.as_ref()), Json(result)).into_response())
    };
    evaluated.await.unwrap_or_else(|failure: Failure| failure.respond(Some(&name)))
}

/// Evaluates all flags. The entity tag covers the results, so it also changes with the context.
pub(super) async fn evaluate_all(request: ApiRequest, body: Body) -> Response {
    let evaluated = async {
        let context = read_context(&request, body).await?;
        let scan = flags_scan(&request)?;
        let prefix_bytes = scan.prefix.len();
        let found = request.scan_all(scan, FLAGS_MAX_BYTES).await?;
        let is_stale = may_be_outdated(found.receipt.as_ref());
        let work = move |deadline| {
            let mut results = Vec::new();
            let flags = found.entries.iter().filter(|entry| {
                entry.key.len() > prefix_bytes && !entry.key.starts_with(RESERVED_PREFIX.as_bytes())
            });
            for entry in flags {
                if Instant::now() >= deadline {
                    return None;
                }
                let name = String::from_utf8_lossy(&entry.key[prefix_bytes..]);
                let result = evaluation_json(&name, Some(&entry.value), &context);
                results.push(marked(result, is_stale).to_string());
            }
            let metadata = if is_stale { r#","metadata":{"stale":true}"# } else { "" };
            Some(format!(r#"{{"flags":[{}]{metadata}}}"#, results.join(",")))
        };
        let json = run_blocking(&request, work).await?;
        Ok(tagged_json(&request, found.receipt.as_ref(), Sha256::new_with_prefix(&json), json))
    };
    evaluated.await.unwrap_or_else(|failure: Failure| failure.respond(None))
}

/// Whether a read may have missed an acknowledged change: it was neither linearizable nor from a quorum.
fn may_be_outdated(receipt: Option<&v1::Receipt>) -> bool {
    let rung = receipt.and_then(|receipt| receipt.level).unwrap_or_default();
    match rung.level() {
        v1::Level::Linearizable => false,
        v1::Level::Eventual => {
            !matches!(rung.copies(), v1::Copies::Unspecified | v1::Copies::Quorum | v1::Copies::All)
        }
        _ => true,
    }
}

/// Adds the flag metadata `stale`, which providers pass to their callers. They do not pass headers.
fn marked(mut result: Value, is_stale: bool) -> Value {
    if is_stale {
        result["metadata"] = json!({"stale": true});
    }
    result
}

/// Runs `work` outside the threads that serve requests. It returns `None` if its deadline has passed.
async fn run_blocking<T: Send + 'static>(
    request: &ApiRequest,
    work: impl FnOnce(Instant) -> Option<T> + Send + 'static,
) -> Result<T, ApiError> {
    let deadline = request.context()?.deadline;
    let permit = timeout_at(deadline, EVALUATIONS.acquire()).await;
    let permit = permit.map_err(|_| GatewayError::TimedOut)?;
    let result = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work(deadline)
    });
    let result = result.await.map_err(|error| GatewayError::internal(error.to_string()))?;
    Ok(result.ok_or(GatewayError::TimedOut)?)
}

/// The scan of all flags. The default level falls back to one replica, so it needs no majority.
fn flags_scan(request: &ApiRequest) -> Result<v1::ScanRequest, ApiError> {
    if request.query.names().next().is_some() {
        let problem = "not supported; use the headers Quorate-Keyspace, Quorate-Flag-Prefix and Quorate-Level";
        return Err(ApiError::invalid("query", problem));
    }
    let keyspace = request.header("quorate-keyspace")?.unwrap_or("default");
    let catalog = request.gateway.node().catalog();
    let default_level = match catalog.keyspace(keyspace).map(|view| view.options.mode) {
        Some(Mode::Eventual) => "eventual:quorum@250ms > eventual:one",
        _ => "linearizable@250ms > stale",
    };
    let ladder = request.header("quorate-level")?.unwrap_or(default_level).parse::<Ladder>();
    let ladder = ladder.map_err(|error| ApiError::invalid("quorate-level", error))?;
    let prefix = request.header("quorate-flag-prefix")?.unwrap_or(FLAGS_PREFIX);
    Ok(v1::ScanRequest {
        keyspace: keyspace.to_owned(),
        prefix: Bytes::from(prefix.to_owned()),
        consistency: Some(v1::Consistency {
            rungs: ladder_to_wire(&ladder),
            ..v1::Consistency::default()
        }),
        ..v1::ScanRequest::default()
    })
}

async fn read_context(request: &ApiRequest, body: Body) -> Result<EvaluationContext, Failure> {
    let body = request.read_body(body, CONTEXT_MAX_BYTES).await?;
    parse_context(&body).map_err(Failure::InvalidContext)
}

fn parse_context(body: &[u8]) -> Result<EvaluationContext, String> {
    let text = text_of(body).map_err(|error| error.to_string())?;
    let text = if text.trim().is_empty() { "{}" } else { &text };
    let mut fields: Map<String, Value> =
        serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))?;
    let mut attributes = match fields.remove("context") {
        Some(Value::Object(attributes)) => attributes,
        None | Some(Value::Null) if fields.is_empty() => Map::new(),
        _ => return Err("expected an object in the field `context`".to_owned()),
    };
    let targeting_key = match attributes.remove("targetingKey") {
        None | Some(Value::Null) => None,
        Some(Value::String(key)) => Some(key).filter(|key| !key.is_empty()),
        Some(_) => return Err("`targetingKey` must be a string".to_owned()),
    };
    if attributes.values().filter_map(Value::as_array).any(|list| list.len() > CONTEXT_LIST_MAX) {
        return Err(format!("a list can have at most {CONTEXT_LIST_MAX} elements"));
    }
    Ok(EvaluationContext { targeting_key, attributes: attributes.into_iter().collect() })
}

fn evaluation_json(name: &str, definition: Option<&[u8]>, context: &EvaluationContext) -> Value {
    if definition.is_some_and(|definition| definition.len() > FLAG_MAX_BYTES) {
        let problem = format!("the definition exceeds the limit of {FLAG_MAX_BYTES} bytes");
        return error_json(Some(name), FlagErrorCode::ParseError.as_str(), &problem);
    }
    let evaluation = evaluate_one(definition.map(Flag::parse).as_ref(), name, context, None);
    if let Some((code, problem)) = evaluation.error {
        return error_json(Some(name), code.as_str(), &problem);
    }
    // The Python provider requires a variant, even for a disabled flag.
    let variant = evaluation.variant.unwrap_or_default();
    let mut result = json!({"key": name, "reason": evaluation.reason.as_str(), "variant": variant});
    // Without a value, the provider uses its caller's default.
    if let Some(value) = evaluation.value {
        result["value"] = value;
    }
    result
}

fn error_json(name: Option<&str>, code: &str, details: &str) -> Value {
    let mut error = json!({"errorCode": code, "errorDetails": details});
    if let Some(name) = name {
        error["key"] = name.into();
    }
    error
}
