//! Keys for the page: a page of a prefix, and one key with its value, its history, and the levels that serve it
//! now. Requests go the way of all others, so rights are checked and the audit log has them.

use std::time::Duration;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use quorate_proto::v1;
use quorate_proto::v1::pipeline_request::Request as Asked;
use quorate_types::{Ladder, Mode};
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::query::Query;
use super::shown::{
    PREVIEW_BYTES, VALUE_SHOWN_BYTES, bytes_shown, entry_shown, receipt_shown, typed_shown,
};
use crate::access::Asker;
use crate::admin::as_json::explain_as_json;
use crate::gateway::Gateway;
use crate::request::consistency::ladder_to_wire;
use crate::request::context::Context;
use crate::server::unary::served;

/// Time for what one page asks.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Time for the first choice, where a page names no level.
const FIRST_CHOICE: &str = "400ms";
const KEYS_MAX: u32 = 100;
const VERSIONS_MAX: u32 = 50;

/// A request of the page.
struct Question {
    gateway: Gateway,
    asker: Asker,
    query: Query,
    keyspace: String,
    context: Context,
}

impl Question {
    fn of(gateway: Gateway, request: &Request) -> Question {
        let now = Instant::now();
        let query = Query::of(request.uri().query());
        let keyspace = match query.text("keyspace") {
            none if none.is_empty() => "default".to_owned(),
            named => named,
        };
        Question {
            gateway,
            asker: Asker::of_call(request.extensions()).for_each(),
            query,
            keyspace,
            context: Context::new(now, now + TIMEOUT),
        }
    }

    fn mode(&self) -> Mode {
        let catalog = self.gateway.node().catalog();
        let keyspace = catalog.keyspace(&self.keyspace);
        keyspace.map_or(Mode::default(), |known| known.options.mode)
    }

    /// The level that the page names; else the best that can be had soon, so that there is something to see
    /// without a majority, too.
    fn consistency(&self, is_of_log: bool) -> Result<v1::Consistency, Status> {
        let named = self.query.text("level");
        let ladder = match (self.mode(), is_of_log) {
            _ if !named.is_empty() && !is_of_log => named,
            (Mode::Eventual, _) => format!("eventual:quorum@{FIRST_CHOICE} > eventual:one"),
            (Mode::Mixed, false) => format!("linearizable@{FIRST_CHOICE} > eventual:one"),
            (Mode::Mixed | Mode::Strong, _) => format!("linearizable@{FIRST_CHOICE} > stale"),
        };
        let ladder: Ladder = ladder
            .parse()
            .map_err(|error| Status::invalid_argument(format!("level: {error}")))?;
        Ok(v1::Consistency {
            rungs: ladder_to_wire(&ladder),
            ..v1::Consistency::default()
        })
    }

    async fn get(&self) -> Result<Value, Status> {
        let request = Asked::Get(v1::GetRequest {
            keyspace: self.keyspace.clone(),
            key: self.query.bytes("key"),
            consistency: Some(self.consistency(false)?),
            at_revision: 0,
        });
        let got: v1::GetResponse =
            served(&self.gateway, &self.asker, request, self.context).await?;
        let shown = |entry: &v1::KeyValue| entry_shown(entry, VALUE_SHOWN_BYTES);
        Ok(json!({
            "found": got.found,
            "values": got.entry.iter().chain(&got.siblings).map(shown).collect::<Vec<_>>(),
            "typed": got.typed.as_ref().map(typed_shown),
            "partial": got.partial,
            "receipt": got.receipt.as_ref().map(receipt_shown),
        }))
    }

    async fn history(&self) -> Result<Value, Status> {
        let request = Asked::History(v1::HistoryRequest {
            keyspace: self.keyspace.clone(),
            key: self.query.bytes("key"),
            limit: VERSIONS_MAX,
            consistency: Some(self.consistency(true)?),
        });
        let history: v1::HistoryResponse =
            served(&self.gateway, &self.asker, request, self.context).await?;
        let shown = |version: &v1::history_response::Entry| {
            let entry = version.version.clone().unwrap_or_default();
            json!({
                "deleted": version.deleted,
                "author": version.author,
                "revision": entry.revision,
                "value": bytes_shown(&entry.value, PREVIEW_BYTES),
            })
        };
        Ok(json!({"versions": history.entries.iter().map(shown).collect::<Vec<_>>()}))
    }

    fn explain(&self) -> Result<Value, Status> {
        let request = v1::ExplainRequest {
            keyspace: self.keyspace.clone(),
            key: Some(self.query.bytes("key")),
        };
        self.gateway.permit(&self.asker, &request)?;
        Ok(explain_as_json(&self.gateway.explain(&request)?))
    }
}

/// One key: its value or siblings, its history, and its levels. Of these only the levels must be there.
pub(super) async fn key(State(gateway): State<Gateway>, request: Request) -> Response {
    let question = Question::of(gateway, &request);
    let (got, history) = tokio::join!(question.get(), async {
        match question.mode() {
            // It keeps none.
            Mode::Eventual => Ok(Value::Null),
            Mode::Mixed | Mode::Strong => question.history().await,
        }
    });
    let levels = match question.explain() {
        Ok(levels) => levels,
        Err(refused) => return refusal(&refused),
    };
    let or_why = |part: Result<Value, Status>| {
        part.unwrap_or_else(|refused| json!({"error": refused.message()}))
    };
    let shown = json!({
        "keyspace": question.keyspace,
        "key": bytes_shown(&question.query.bytes("key"), usize::MAX),
        "got": or_why(got),
        "history": or_why(history),
        "levels": levels,
    });
    Json(shown).into_response()
}

/// A page of the keys of a prefix, each with the beginning of its value.
pub(super) async fn keys(State(gateway): State<Gateway>, request: Request) -> Response {
    let question = Question::of(gateway, &request);
    match scan(&question).await {
        Ok(page) => Json(page).into_response(),
        Err(refused) => refusal(&refused),
    }
}

async fn scan(question: &Question) -> Result<Value, Status> {
    let request = Asked::Scan(v1::ScanRequest {
        keyspace: question.keyspace.clone(),
        prefix: question.query.bytes("prefix"),
        limit: KEYS_MAX,
        page_token: question.query.bytes("page"),
        consistency: Some(question.consistency(false)?),
        ..v1::ScanRequest::default()
    });
    let page: v1::ScanResponse = served(
        &question.gateway,
        &question.asker,
        request,
        question.context,
    )
    .await?;
    let rows = page.entries.iter();
    let rows = rows.map(|entry| entry_shown(entry, PREVIEW_BYTES));
    let next = page
        .next_page_token
        .iter()
        .map(|byte| format!("%{byte:02x}"));
    Ok(json!({
        "keyspace": question.keyspace,
        "entries": rows.collect::<Vec<_>>(),
        // As it stands in an address.
        "next": next.collect::<String>(),
        "receipt": page.receipt.as_ref().map(receipt_shown),
    }))
}

/// A refusal with its reason as text.
pub(super) fn refusal(refused: &Status) -> Response {
    let code = match refused.code() {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (code, format!("{}\n", refused.message())).into_response()
}
