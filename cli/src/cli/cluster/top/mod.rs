//! `quorate top`: a live view of node activity.

mod keys;
mod sample;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use futures::future::join_all;
use quorate_client::Client;
use quorate_client::connection::AccessToken;
use quorate_proto::v1::NodeStatus;
use quorate_tls::Credentials;
use quorate_types::{format_duration, parse_duration};
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, timeout};

use super::metrics::fetch;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::output::Output;
use crate::cli::output::table::{bytes, table};
use crate::cli::signal::stop_signals;
use keys::{Key, Keyboard};
use sample::{Rates, Sample};

/// Escape sequences to enter and leave the alternate screen, which preserves the terminal's contents.
const SCREEN: (&str, &str) = ("\x1b[?1049h\x1b[?25l", "\x1b[?25h\x1b[?1049l");
const CLEAR: &str = "\x1b[H\x1b[2J";
const MEMORY: &str = "quorate_engine_memory_bytes";
const IN_FLIGHT: &str = "quorate_gateway_requests_in_flight";

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate top
  quorate top --sort write-p99 --interval 5s
  quorate top --count 1 --output json

Rates and latencies cover the last interval. On a terminal, ← and → select the sort column, r
reverses the order and q quits.")]
pub(in crate::cli) struct TopArgs {
    /// Column to sort nodes by
    #[arg(long, value_name = "COLUMN", value_enum, default_value_t = Column::Node)]
    sort: Column,
    /// Refresh interval
    #[arg(long, value_name = "DURATION", value_parser = interval, default_value = "2s")]
    interval: Duration,
    /// Exit after this many samples [default: unlimited on a terminal, otherwise 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text).map_err(|error| error.to_string())?;
    let (min, max) = (Duration::from_millis(200), Duration::from_secs(3600));
    if (min..=max).contains(&interval) {
        Ok(interval)
    } else {
        Err("must be from 200ms to 1h".to_owned())
    }
}

/// A column of the node table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Column {
    Node,
    State,
    Requests,
    Failed,
    ReadP50,
    ReadP99,
    WriteP50,
    WriteP99,
    SyncP99,
    InFlight,
    Leads,
    Ranges,
    Memory,
    Lag,
}

impl Column {
    const fn header(self) -> &'static str {
        match self {
            Column::Node => "node",
            Column::State => "state",
            Column::Requests => "req/s",
            Column::Failed => "failed/s",
            Column::ReadP50 => "read p50",
            Column::ReadP99 => "read p99",
            Column::WriteP50 => "write p50",
            Column::WriteP99 => "write p99",
            Column::SyncP99 => "sync p99",
            Column::InFlight => "in flight",
            Column::Leads => "leads",
            Column::Ranges => "ranges",
            Column::Memory => "memory",
            Column::Lag => "lag",
        }
    }

    fn shifted(self, offset: isize) -> Column {
        let all = Column::value_variants();
        let index = all.iter().position(|column| *column == self).unwrap_or(0);
        let count = all.len() as isize;
        all[(index as isize + offset).rem_euclid(count) as usize]
    }
}

/// One node in one interval.
struct Row {
    node: NodeStatus,
    sample: Option<Sample>,
    /// `None` for the first sample, or if the node did not respond.
    rates: Option<Rates>,
}

impl Row {
    /// A column's numeric value, for sorting in descending order. Node IDs are negated so that they ascend.
    fn number(&self, column: Column) -> f64 {
        let rates = self.rates.unwrap_or_default();
        let gauge = |name| self.sample.as_ref().map_or(0.0, |sample| sample.gauge(name));
        match column {
            Column::Node => -(self.node.id as f64),
            Column::State => {
                f64::from(u8::from(!self.node.reachable || !self.node.trouble.is_empty()))
            }
            Column::Requests => rates.requests,
            Column::Failed => rates.failed,
            Column::ReadP50 => rates.read_p50.unwrap_or(0.0),
            Column::ReadP99 => rates.read_p99.unwrap_or(0.0),
            Column::WriteP50 => rates.write_p50.unwrap_or(0.0),
            Column::WriteP99 => rates.write_p99.unwrap_or(0.0),
            Column::SyncP99 => rates.sync_p99.unwrap_or(0.0),
            Column::InFlight => gauge(IN_FLIGHT),
            Column::Leads => f64::from(self.node.leaders),
            Column::Ranges => f64::from(self.node.ranges),
            Column::Memory => gauge(MEMORY),
            Column::Lag => self.node.apply_lag as f64,
        }
    }

    fn cell(&self, column: Column) -> String {
        let rates = self.rates.unwrap_or_default();
        let latency = |seconds: Option<f64>| match seconds {
            Some(seconds) => format!("{:.1} ms", seconds * 1e3),
            None => "-".to_owned(),
        };
        let number = self.number(column);
        match column {
            Column::Node => self.node.id.to_string(),
            Column::State if !self.node.reachable => "unreachable".to_owned(),
            Column::State if !self.node.trouble.is_empty() => "in trouble".to_owned(),
            Column::State => "serves".to_owned(),
            _ if !self.node.reachable => "-".to_owned(),
            Column::Requests | Column::Failed => format!("{number:.0}"),
            Column::ReadP50 => latency(rates.read_p50),
            Column::ReadP99 => latency(rates.read_p99),
            Column::WriteP50 => latency(rates.write_p50),
            Column::WriteP99 => latency(rates.write_p99),
            Column::SyncP99 => latency(rates.sync_p99),
            Column::Memory => bytes(number as u64),
            Column::InFlight | Column::Leads | Column::Ranges | Column::Lag => {
                format!("{number:.0}")
            }
        }
    }

    fn as_json(&self) -> Value {
        let rates = self.rates.unwrap_or_default();
        json!({
            "id": self.node.id,
            "reachable": self.node.reachable,
            "trouble": self.node.trouble,
            "requests_per_second": rates.requests,
            "failed_per_second": rates.failed,
            "read_seconds": {"p50": rates.read_p50, "p99": rates.read_p99},
            "write_seconds": {"p50": rates.write_p50, "p99": rates.write_p99},
            "sync_seconds": {"p99": rates.sync_p99},
            "requests_in_flight": self.number(Column::InFlight),
            "leaders": self.node.leaders,
            "ranges": self.node.ranges,
            "memory_bytes": self.number(Column::Memory),
            "apply_lag": self.node.apply_lag,
        })
    }
}

/// How the rows are sorted.
#[derive(Clone, Copy)]
struct Order {
    column: Column,
    is_reversed: bool,
}

impl Order {
    fn from_args(args: &TopArgs) -> Order {
        Order { column: args.sort, is_reversed: false }
    }

    fn sort(self, rows: &mut [Row]) {
        rows.sort_by(|a, b| {
            let order = b.number(self.column).total_cmp(&a.number(self.column));
            let order = if self.is_reversed { order.reverse() } else { order };
            order.then_with(|| a.node.id.cmp(&b.node.id))
        });
    }
}

/// Credentials for fetching the nodes' metrics pages.
type HttpAuth = (Option<Arc<Credentials>>, Option<AccessToken>);

/// Polls the nodes and keeps their latest samples.
struct NodePoller {
    client: Client,
    auth: HttpAuth,
    last: HashMap<u64, Sample>,
}

impl NodePoller {
    /// Samples all nodes and computes their rates since the previous sample.
    async fn poll(&mut self) -> Result<Vec<Row>, CliError> {
        let status = self.client.admin().status().await?;
        let fetch_timeout = self.client.timeout();
        let fetches = status.nodes.into_iter().map(async |node| {
            let (credentials, token) = self.auth.clone();
            let page = timeout(fetch_timeout, fetch(&node.http, credentials, token));
            let text = match page.await {
                Ok(Ok(text)) if node.reachable => Some(text),
                Ok(Ok(_) | Err(_)) | Err(_) => None,
            };
            let sample = text.map(|text| Sample::read(&text, Instant::now()));
            (node, sample)
        });
        let mut rows = Vec::new();
        for (node, sample) in join_all(fetches).await {
            let before = match &sample {
                Some(sample) => self.last.insert(node.id, sample.clone()),
                None => self.last.remove(&node.id),
            };
            let rates = sample.as_ref().zip(before);
            rows.push(Row { rates: rates.map(|(now, before)| now.since(&before)), node, sample });
        }
        Ok(rows)
    }
}

pub(in crate::cli) async fn run(
    args: TopArgs,
    auth: HttpAuth,
    session: Session,
) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let mut nodes = NodePoller { client, auth, last: HashMap::new() };
    // Report errors at startup in the same way as other commands.
    nodes.poll().await?;
    if !output.is_terminal() || output.is_json() || args.count.is_some() {
        return print_samples(&args, &mut nodes, &mut output).await;
    }
    output.raw_bytes(SCREEN.0.as_bytes())?;
    let result = run_interactive(&args, &mut nodes, &mut output).await;
    output.raw_bytes(SCREEN.1.as_bytes())?;
    output.flush()?;
    result
}

/// Writes one table, or one line of JSON, after each interval.
async fn print_samples(
    args: &TopArgs,
    nodes: &mut NodePoller,
    output: &mut Output,
) -> Result<(), CliError> {
    let order = Order::from_args(args);
    for _ in 0..args.count.unwrap_or(1) {
        tokio::time::sleep(args.interval).await;
        let mut rows = nodes.poll().await?;
        order.sort(&mut rows);
        if output.is_json() {
            let nodes: Vec<Value> = rows.iter().map(Row::as_json).collect();
            output.json(&json!({ "nodes": nodes }))?;
        } else {
            output.line(render_table(&rows))?;
        }
        output.flush()?;
    }
    Ok(())
}

/// Redraws the table until the user quits.
async fn run_interactive(
    args: &TopArgs,
    nodes: &mut NodePoller,
    output: &mut Output,
) -> Result<(), CliError> {
    let mut stop = stop_signals()?;
    let mut keys = Keyboard::listen();
    let mut order = Order::from_args(args);
    let mut ticker = tokio::time::interval(args.interval);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut rows, mut problem) = (Vec::new(), String::new());
    loop {
        tokio::select! {
            _ = ticker.tick() => match nodes.poll().await {
                Ok(new_rows) => (rows, problem) = (new_rows, String::new()),
                // The cluster may recover, so keep showing the last rows.
                Err(error) => problem = format!("\n\n{error}"),
            },
            key = keys.next() => match key {
                Key::NextColumn => order.column = order.column.shifted(1),
                Key::PreviousColumn => order.column = order.column.shifted(-1),
                Key::Reverse => order.is_reversed = !order.is_reversed,
                Key::Quit => return Ok(()),
            },
            () = stop.next() => return Ok(()),
        }
        order.sort(&mut rows);
        let help = format!(
            "every {}, by {}   ← → column   r reverse   q quit",
            format_duration(args.interval),
            order.column.header()
        );
        output.raw_bytes(CLEAR.as_bytes())?;
        output.line(format_args!("{help}\n\n{}{problem}", render_table(&rows)))?;
        output.flush()?;
    }
}

fn render_table(rows: &[Row]) -> String {
    let columns = Column::value_variants();
    let headers: Vec<&str> = columns.iter().map(|column| column.header()).collect();
    let cells = |row: &Row| columns.iter().map(|column| row.cell(*column)).collect::<Vec<_>>();
    table(&headers, rows.iter().map(cells))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(id: u64, requests: f64) -> Row {
        let rates = Rates { requests, ..Rates::default() };
        Row {
            node: NodeStatus { id, reachable: true, ..NodeStatus::default() },
            sample: None,
            rates: Some(rates),
        }
    }

    #[test]
    fn rows_sort_by_load_then_node_id() {
        let mut rows = [row(1, 5.0), row(2, 9.0), row(3, 5.0)];
        let ids = |rows: &[Row]| rows.iter().map(|row| row.node.id).collect::<Vec<_>>();
        let mut order = Order { column: Column::Requests, is_reversed: false };
        order.sort(&mut rows);
        assert_eq!(ids(&rows), [2, 1, 3]);
        order.is_reversed = true;
        order.sort(&mut rows);
        assert_eq!(ids(&rows), [1, 3, 2]);
        order = Order { column: Column::Node, is_reversed: false };
        order.sort(&mut rows);
        assert_eq!(ids(&rows), [1, 2, 3]);
    }

    #[test]
    fn column_selection_wraps_around() {
        assert_eq!(Column::Node.shifted(-1), Column::Lag);
        assert_eq!(Column::Lag.shifted(1), Column::Node);
        assert_eq!(Column::Node.shifted(1), Column::State);
    }
}
