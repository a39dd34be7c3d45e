//! `quorate explain --if-down` and `--if-partitioned`: predicts what each level would serve in an outage.

use bytes::Bytes;
use clap::Args;
use quorate_availability::{Layout, LayoutRange, Outage, Share, SidePrediction};
use quorate_lab::compare::percent;
use quorate_types::{Copies, Ladder, Level, NodeId, Operation, served_ladder};
use serde_json::json;

use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::output::table::table;

const LEGEND: &str = "\
READ, WRITE: the share of the keys for which a get or put succeeds, once new leaders are elected.
GUARANTEED: the share for which it does so without a fallback, and at a ladder's first rung.
A side also refuses each session whose writes it lacks.";

#[derive(Args, Debug)]
pub(super) struct OutageArgs {
    /// Predict what is served while these nodes, zones or regions are down
    #[arg(long, value_name = "NAME[,…]", value_delimiter = ',', group = "outage")]
    if_down: Vec<String>,
    /// Predict what each side serves while these nodes, zones or regions reach only each other
    #[arg(long, value_name = "NAME[,…]", value_delimiter = ',', group = "outage")]
    if_partitioned: Vec<String>,
    /// Predict only this level or ladder; may be repeated
    #[arg(long, value_name = "LEVEL", requires = "outage")]
    level: Vec<Ladder>,
}

impl OutageArgs {
    pub(super) fn is_given(&self) -> bool {
        !self.if_down.is_empty() || !self.if_partitioned.is_empty()
    }

    fn outage(&self, layout: &Layout) -> Result<Outage, CliError> {
        let select = |names| layout.select(names).map_err(|error| CliError::usage(error, ""));
        if self.if_partitioned.is_empty() {
            return Ok(Outage::Down(select(&self.if_down)?));
        }
        let side = select(&self.if_partitioned)?;
        if side.len() == layout.nodes.len() {
            let message = "--if-partitioned selects every node, which leaves no other side";
            return Err(CliError::usage(message, "name the nodes of one side only"));
        }
        Ok(Outage::Partitioned(side))
    }
}

/// Prints the prediction for the keyspace, or for the range of `key`.
pub(super) async fn run(
    args: &OutageArgs,
    key: Option<Bytes>,
    session: Session,
) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let (admin, keyspace) = (client.admin(), client.keyspace_name());
    let mut layout = admin.layout(keyspace).await?;
    let mut subject = match layout.ranges.len() {
        1 => "1 range".to_owned(),
        count => format!("{count} ranges"),
    };
    if key.is_some() {
        let explained = admin.explain(keyspace, key).await?;
        let primaries = explained.holders.iter().filter(|holder| holder.primary);
        let primaries = primaries.map(|holder| NodeId(holder.node)).collect();
        layout.ranges = vec![LayoutRange { primaries, weight: 1.0 }];
        subject = format!("range {}", explained.range);
    }
    for level in &args.level {
        let check = |operation| served_ladder(layout.mode, operation, level);
        if let (Err(refusal), Err(_)) = (check(Operation::Read), check(Operation::Write)) {
            return Err(CliError::usage(refusal.to_string(), ""));
        }
    }
    let copies_max = layout.ranges.iter().map(|range| range.primaries.len()).max().unwrap_or(0);
    for rung in args.level.iter().flat_map(Ladder::rungs) {
        if let Level::Eventual { copies: Copies::Count(count), .. } = rung.level
            && usize::from(count) > copies_max
        {
            let message =
                format!("{} needs {count} copies, but a key has {copies_max}", rung.level);
            return Err(CliError::usage(message, "ask for fewer, or raise the replication factor"));
        }
    }
    let outage = args.outage(&layout)?;
    let sides = match &args.level[..] {
        [] => layout.predict(&outage),
        levels => layout.predict_levels(&outage, levels),
    };
    let down = Vec::from_iter(layout.nodes.iter().filter(|it| !it.is_up).map(|it| it.id));
    if output.is_json() {
        output.json(&json!({
            "keyspace": keyspace,
            "mode": layout.mode.to_string(),
            "ranges": layout.ranges.len(),
            "already_down": down,
            "sides": sides,
        }))?;
        return output.flush();
    }
    let event = match &outage {
        Outage::Down(named) => format!("with {} down", nodes(named)),
        Outage::Partitioned(named) => format!("with {} cut off", nodes(named)),
    };
    output.line(format!("keyspace {keyspace}, mode {}, {subject}, {event}", layout.mode))?;
    if !down.is_empty() {
        output.line(format!("already unreachable, and counted as down: {}", nodes(&down)))?;
    }
    for side in &sides {
        output.line(format!("\nclients of {}:\n{}", nodes(&side.nodes), side_table(side)))?;
    }
    output.line(format!("\n{LEGEND}"))?;
    output.flush()
}

fn nodes<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    match &Vec::from_iter(nodes.into_iter().map(NodeId::to_string))[..] {
        [] => "no node".to_owned(),
        [one] => format!("node {one}"),
        several => format!("nodes {}", several.join(", ")),
    }
}

fn side_table(side: &SidePrediction) -> String {
    let cells = |share: Option<Share>| {
        [percent(share.map(|it| it.served)), percent(share.map(|it| it.guaranteed))]
    };
    let rows = side.levels.iter().map(|level| {
        [level.level.to_string()].into_iter().chain(cells(level.read)).chain(cells(level.write))
    });
    table(&["level", "read", "guaranteed", "write", "guaranteed"], rows)
}
