//! Tests of the capacity advice for clusters in various states.

use super::*;

const GIB: u64 = 1 << 30;
const HOUR: u64 = 3_600;

/// A test cluster. By default its nodes are in one zone and report the same disk usage.
struct Sample {
    nodes: Vec<NodeStatus>,
    layout: Layout,
}

/// Builds one node per CPU utilization in `shares`, each with 30 GiB of data on a 100 GiB disk.
fn busy(shares: &[f64]) -> Sample {
    let node = |(id, share): (u64, &f64)| NodeStatus {
        id,
        endpoint: format!("node-{id}:7450"),
        zone: "default".to_owned(),
        reachable: true,
        uptime_seconds: HOUR,
        processor_share: Some(*share),
        data_bytes: 30 * GIB,
        disk_free_bytes: 70 * GIB,
        disk_total_bytes: 100 * GIB,
        growth_bytes_a_day: Some(0),
        ..NodeStatus::default()
    };
    Sample {
        nodes: (1..).zip(shares).map(node).collect(),
        layout: Layout {
            copies: 3,
            replicas: 48,
            free_id: shares.len() as u64 + 1,
        },
    }
}

impl Sample {
    fn each(mut self, change: impl Fn(&mut NodeStatus)) -> Sample {
        self.nodes.iter_mut().for_each(change);
        self
    }

    fn one(mut self, id: u64, change: impl Fn(&mut NodeStatus)) -> Sample {
        let node = self.nodes.iter_mut().find(|node| node.id == id);
        node.into_iter().for_each(change);
        self
    }

    fn ranges(mut self, replicas: usize) -> Sample {
        self.layout.replicas = replicas;
        self
    }

    fn zones(mut self, zones: &[&str]) -> Sample {
        for (node, zone) in self.nodes.iter_mut().zip(zones) {
            node.zone = (*zone).to_owned();
        }
        self
    }

    /// Asserts the verdict and the recommended number of nodes, and that the advice contains all of
    /// `phrases`.
    fn check(&self, verdict: Verdict, nodes_wanted: usize, words: &[&str]) {
        let told = Capacity::of(&self.nodes, &self.layout);
        assert_eq!(
            (told.verdict, told.nodes_wanted),
            (verdict, nodes_wanted),
            "{told:?}"
        );
        let text = format!("{told:?}");
        for words in words {
            assert!(text.contains(words), "`{words}` is not in {text}");
        }
    }
}

fn grows(gib_a_day: i64) -> impl Fn(&mut NodeStatus) {
    move |node| node.growth_bytes_a_day = Some(gib_a_day << 30)
}

#[test]
fn a_calm_cluster_has_enough_nodes() {
    let calm =
        "3 nodes are enough: CPU usage is 12 % and data uses 30 % of the available disk space";
    busy(&[0.12; 3]).check(Verdict::Enough, 3, &[calm]);
    let lasts = "lasts for 70 days at the current growth rate";
    busy(&[0.12; 3])
        .each(grows(1))
        .check(Verdict::Enough, 3, &[lasts]);
    busy(&[0.6; 3]).check(Verdict::Enough, 3, &[]);
    busy(&[0.1]).check(Verdict::Enough, 1, &["1 node is enough"]);
}

#[test]
fn a_busy_cluster_wants_more_nodes() {
    let add = "Add a node: CPU usage is 75 %";
    let command =
        "quorate server --id 4 --dir DIR --listen HOST:PORT --join --peer 1=node-1:7450\"";
    let then = "With 4 nodes, CPU usage would be 56 %.";
    busy(&[0.75; 3]).check(Verdict::Add, 4, &[add, command, then]);
    busy(&[0.95; 3]).check(Verdict::Add, 5, &["Add 2 nodes"]);
}

#[test]
fn a_cluster_whose_disks_fill_wants_more_nodes() {
    let full = |node: &mut NodeStatus| {
        node.data_bytes = 80 * GIB;
        node.disk_free_bytes = 20 * GIB;
    };
    let takes = "data uses 80 % of the available disk space";
    busy(&[0.1; 3]).each(full).check(Verdict::Add, 4, &[takes]);
    // 30 GiB now, and 6 more each day.
    let soon = "lasts for 12 days";
    busy(&[0.1; 3])
        .each(grows(6))
        .check(Verdict::Add, 4, &[soon]);
    // Other programs fill the disk, so another node would not help.
    let others = |node: &mut NodeStatus| {
        node.data_bytes = GIB;
        node.disk_free_bytes = 9 * GIB;
    };
    busy(&[0.1; 3])
        .each(others)
        .check(Verdict::Enough, 3, &["uses 10 %"]);
}

#[test]
fn idle_nodes_may_go_but_for_those_that_hold_copies() {
    let words = [
        "3 of 5 nodes would be enough: CPU usage is 8 %",
        "With 3 nodes, CPU usage would be 13 %.",
        "quorate node drain 5",
        "quorate node remove 5",
    ];
    let calm = |shares: &[f64]| busy(shares).each(|node| node.data_bytes = 10 * GIB);
    calm(&[0.08; 5]).check(Verdict::Remove, 3, &words);
    // The others would be at 47 %.
    calm(&[0.35; 4]).check(Verdict::Enough, 4, &[]);
    calm(&[0.01; 3]).check(Verdict::Enough, 3, &[]);
    let away = calm(&[0.08; 5]).one(2, |node| node.reachable = false);
    away.check(Verdict::Enough, 5, &["Node 2 does not respond"]);
    let drained = calm(&[0.08; 5]).one(5, |node| node.draining = true);
    drained.check(Verdict::Enough, 4, &[]);
    let unseen = calm(&[0.08; 5]).one(5, |node| node.growth_bytes_a_day = None);
    unseen.check(Verdict::Enough, 5, &[]);
}

#[test]
fn another_node_does_not_help_where_it_gets_no_load() {
    let one = "CPU usage is uneven: node 2 is at 90 %, the others at 20 % on average";
    busy(&[0.2, 0.9, 0.2]).check(Verdict::Spread, 3, &[one, "quorate range split"]);
    busy(&[0.75; 3])
        .ranges(3)
        .check(Verdict::Spread, 3, &["too few ranges"]);
    // An uneven but low load is not worth spreading.
    busy(&[0.1, 0.4, 0.1]).check(Verdict::Enough, 3, &[]);
}

#[test]
fn without_measurements_nothing_is_said_of_load() {
    let words = ["every node needs five minutes of CPU measurements"];
    let young = |node: &mut NodeStatus| node.uptime_seconds = 200;
    busy(&[0.9; 3])
        .one(1, young)
        .check(Verdict::Unknown, 3, &words);
    let older = |node: &mut NodeStatus| node.processor_share = None;
    busy(&[0.9; 3])
        .each(older)
        .check(Verdict::Unknown, 3, &words);
    busy(&[]).check(Verdict::Unknown, 0, &[]);
}

#[test]
fn each_zone_carries_its_own_copy() {
    let zones = ["a", "a", "b", "c"];
    let words = ["Add a node in zone b: CPU usage is 70 %", "--zone b"];
    let uneven = busy(&[0.4, 0.4, 0.7, 0.5]).zones(&zones);
    uneven.check(Verdict::Add, 5, &words);
    let all = busy(&[0.7; 3]).zones(&["a", "b", "c"]);
    all.check(Verdict::Add, 6, &["Add 3 nodes in zones a, b and c"]);
    let calm = busy(&[0.05, 0.05, 0.1, 0.1]).zones(&["a", "b", "c", "c"]);
    let calm = calm.each(|node| node.data_bytes = GIB);
    calm.check(Verdict::Remove, 3, &["quorate node drain 4"]);
    // With more zones than replicas per range, all nodes form one pool.
    let many = busy(&[0.7; 4]).zones(&["a", "b", "c", "d"]);
    many.check(Verdict::Add, 5, &["Add a node: "]);
}
