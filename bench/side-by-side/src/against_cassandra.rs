//! The comparison with Cassandra: its workloads and target ratios.
//!
//! Cassandra configures durability per node (`commitlog_sync`), and Quorate per write (`ack`).
//! Cassandra is therefore measured in two clusters, and Quorate in one.

use crate::cell::{Ack, Cell, Copies, Work};
use crate::measure::Run;
use crate::table::{Row, Wanted, median, per_second, render_cost, render_rows, resident_mb};

/// Requests in flight.
const LOADS: [usize; 2] = [64, 256];
/// Target throughput ratio.
const THROUGHPUT: Wanted = Wanted::AtLeast(3.0);
/// Target memory ratio.
const MEMORY: Wanted = Wanted::AtMost(0.1);

/// Returns the cells for a cluster with the given acknowledgement mode.
pub fn cells(ack: Ack) -> Vec<Cell> {
    let work = [
        Work::EventualPut(Copies::One, ack),
        Work::EventualPut(Copies::Quorum, ack),
        Work::EventualGet(Copies::One),
        Work::EventualGet(Copies::Quorum),
    ];
    // Reads do not depend on the acknowledgement mode.
    let count = match ack {
        Ack::Disk => work.len(),
        Ack::Memory => 2,
    };
    (work[..count].iter())
        .flat_map(|work| LOADS.map(|in_flight| Cell::streams(*work, in_flight, 1)))
        .collect()
}

/// Returns all cells.
pub fn all_cells() -> Vec<Cell> {
    [cells(Ack::Disk), cells(Ack::Memory)].concat()
}

/// Renders the results as Markdown. All values are medians over the runs.
pub fn render(cassandra: &[Run], quorate: &[Run], memory_keys: u64) -> String {
    let throughput = all_cells().into_iter().map(|cell| Row {
        name: cell.to_string(),
        other: median(cassandra, |run| per_second(run, cell)),
        own: median(quorate, |run| per_second(run, cell)),
        unit: "/s",
        wanted: THROUGHPUT,
    });
    let memory = Row {
        name: format!("resident memory per node, {memory_keys} keys of 100 B"),
        other: median(cassandra, resident_mb),
        own: median(quorate, resident_mb),
        unit: "MB",
        wanted: MEMORY,
    };
    let rows: Vec<Row> = throughput.chain([memory]).collect();
    let table = render_rows("Cassandra", &rows);
    let cost = render_cost(&[("Cassandra", cassandra), ("Quorate", quorate)]);
    format!("{table}\n\nLatency, and CPU time of all nodes per request:\n\n{cost}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_load_is_measured_twice() {
        let mut cells = all_cells();
        assert_eq!(cells.len(), 12);
        cells.sort();
        cells.dedup();
        assert_eq!(cells.len(), 12);
    }

    #[test]
    fn memory_is_compared() {
        let run = |resident_bytes| Run {
            resident_bytes: Some(resident_bytes),
            ..Run::default()
        };
        let text = render(&[run(2_000_000)], &[run(100_000)], 7);
        assert!(text.contains("0.05x"), "{text}");
    }
}
