//! SQL against real nodes. The examples of `docs/guide/sql.md` are run by `doc_examples`.

mod commands;
mod postgres;
mod pushdown;
mod records;
mod snapshots;

use bytes::Bytes;
use quorate_client::{Client, Operation};
use quorate_sql::{Outcome, QueryReceipt, Row, Session, SqlError, Statement};
use quorate_types::Revision;

fn session(client: &Client) -> Session {
    Session::new(client.clone(), |text| text.parse().map(Revision).map_err(|_| text.to_owned()))
}

/// Executes one statement and returns its rows and receipt.
async fn run_query(
    session: &mut Session,
    text: &str,
) -> Result<(Vec<Row>, QueryReceipt), SqlError> {
    let statement = Statement::parse(text)?.remove(0);
    let Outcome::Rows(mut rows) = session.execute(&statement, &[]).await? else {
        return Ok(Default::default());
    };
    let mut all = Vec::new();
    while let Some(batch) = rows.next().await? {
        all.extend(batch);
    }
    Ok((all, rows.receipt().unwrap_or_default()))
}

async fn fill(
    client: &Client,
    rows: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
) {
    let puts = rows.into_iter().map(|(key, value)| Operation::put(key, value));
    for chunk in puts.collect::<Vec<_>>().chunks(1000) {
        for result in client.batch(chunk.to_vec()).await.unwrap().results {
            result.unwrap();
        }
    }
}
