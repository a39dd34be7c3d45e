//! Tests of the capacity advice for clusters in various states.

use super::*;

const GIB: u64 = 1 << 30;
const HOUR: u64 = 3_600;

/// A test cluster. By default its nodes are in one zone and report the same disk usage.
struct TestCluster {
    nodes: Vec<NodeStatus>,
    layout: Layout,
    /// The nodes that cannot be drained.
    required: Vec<u64>,
}

/// Builds one node per CPU utilization in `shares`, each with 30 GiB of data on a 100 GiB disk.
fn cluster_with_cpu(shares: &[f64]) -> TestCluster {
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
    TestCluster {
        nodes: (1..).zip(shares).map(node).collect(),
        required: Vec::new(),
        layout: Layout {
            cluster: "prod".to_owned(),
            replication_grows: false,
            replication: 3,
            replicas: 48,
            free_id: shares.len() as u64 + 1,
        },
    }
}

impl TestCluster {
    fn with_all_nodes(mut self, change: impl Fn(&mut NodeStatus)) -> TestCluster {
        self.nodes.iter_mut().for_each(change);
        self
    }

    fn with_node(mut self, id: u64, change: impl Fn(&mut NodeStatus)) -> TestCluster {
        let node = self.nodes.iter_mut().find(|node| node.id == id);
        node.into_iter().for_each(change);
        self
    }

    fn ranges(mut self, replicas: usize) -> TestCluster {
        self.layout.replicas = replicas;
        self
    }

    fn zones(mut self, zones: &[&str]) -> TestCluster {
        for (node, zone) in self.nodes.iter_mut().zip(zones) {
            node.zone = (*zone).to_owned();
        }
        self
    }

    /// Asserts the verdict and the recommended number of nodes, and that the advice contains all of
    /// `phrases`.
    fn check(&self, verdict: Verdict, nodes_wanted: usize, phrases: &[&str]) {
        let capacity = Capacity::new(&self.nodes, &self.layout, |id| !self.required.contains(&id));
        assert_eq!(
            (capacity.verdict, capacity.nodes_wanted),
            (verdict, nodes_wanted),
            "{capacity:?}"
        );
        let text = format!("{capacity:?}");
        for phrases in phrases {
            assert!(text.contains(phrases), "`{phrases}` is not in {text}");
        }
    }
}

fn with_growth(gib_a_day: i64) -> impl Fn(&mut NodeStatus) {
    move |node| node.growth_bytes_a_day = Some(gib_a_day << 30)
}

#[test]
fn lightly_loaded_cluster_has_enough_nodes() {
    let idle =
        "3 nodes are enough: CPU usage is 12 % and data uses 30 % of the available disk space";
    cluster_with_cpu(&[0.12; 3]).check(Verdict::Enough, 3, &[idle]);
    let lasts = "lasts for 70 days at the current growth rate";
    cluster_with_cpu(&[0.12; 3]).with_all_nodes(with_growth(1)).check(Verdict::Enough, 3, &[lasts]);
    cluster_with_cpu(&[0.6; 3]).check(Verdict::Enough, 3, &[]);
    cluster_with_cpu(&[0.1]).check(Verdict::Enough, 1, &["1 node is enough"]);
}

#[test]
fn busy_cluster_needs_more_nodes() {
    let add = "Add a node: CPU usage is 75 %";
    let command = "quorate server --id 4 --cluster prod --dir node-4 --listen 0.0.0.0:7450 --advertise $(hostname):7450 --join --peer 1=node-1:7450\"";
    let then = "With 4 nodes, CPU usage would be 56 %.";
    cluster_with_cpu(&[0.75; 3]).check(Verdict::Add, 4, &[add, command, then]);
    cluster_with_cpu(&[0.95; 3]).check(Verdict::Add, 5, &["Add 2 nodes"]);
}

#[test]
fn filling_disks_need_more_nodes() {
    let full = |node: &mut NodeStatus| {
        node.data_bytes = 80 * GIB;
        node.disk_free_bytes = 20 * GIB;
    };
    let takes = "data uses 80 % of the available disk space";
    cluster_with_cpu(&[0.1; 3]).with_all_nodes(full).check(Verdict::Add, 4, &[takes]);
    // 30 GiB now, and 6 more each day.
    let soon = "lasts for 12 days";
    cluster_with_cpu(&[0.1; 3]).with_all_nodes(with_growth(6)).check(Verdict::Add, 4, &[soon]);
    // Other programs fill the disk, so another node would not help.
    let others = |node: &mut NodeStatus| {
        node.data_bytes = GIB;
        node.disk_free_bytes = 9 * GIB;
    };
    cluster_with_cpu(&[0.1; 3]).with_all_nodes(others).check(Verdict::Enough, 3, &["uses 10 %"]);
}

#[test]
fn idle_nodes_can_be_removed_down_to_the_replication_factor() {
    let phrases = [
        "3 of 5 nodes would be enough: CPU usage is 8 %",
        "With 3 nodes, CPU usage would be 13 %.",
        "quorate node drain 5",
        "quorate node remove 5",
    ];
    let idle =
        |shares: &[f64]| cluster_with_cpu(shares).with_all_nodes(|node| node.data_bytes = 10 * GIB);
    idle(&[0.08; 5]).check(Verdict::Remove, 3, &phrases);
    // The others would be at 47 %.
    idle(&[0.35; 4]).check(Verdict::Enough, 4, &[]);
    idle(&[0.01; 3]).check(Verdict::Enough, 3, &[]);
    let away = idle(&[0.08; 5]).with_node(2, |node| node.reachable = false);
    away.check(Verdict::Enough, 5, &["Node 2 does not respond"]);
    let drained = idle(&[0.08; 5]).with_node(5, |node| node.draining = true);
    drained.check(Verdict::Enough, 4, &[]);
    let unmeasured = idle(&[0.08; 5]).with_node(5, |node| node.growth_bytes_a_day = None);
    unmeasured.check(Verdict::Enough, 5, &[]);
}

#[test]
fn uneven_load_must_be_spread_first() {
    let with_node = "CPU usage is uneven: node 2 is at 90 %, the others at 20 % on average";
    cluster_with_cpu(&[0.2, 0.9, 0.2]).check(
        Verdict::Spread,
        3,
        &[with_node, "quorate range split"],
    );
    cluster_with_cpu(&[0.75; 3]).ranges(3).check(Verdict::Spread, 3, &["too few ranges"]);
    // An uneven but low load is not worth spreading.
    cluster_with_cpu(&[0.1, 0.4, 0.1]).check(Verdict::Enough, 3, &[]);
}

#[test]
fn verdict_is_unknown_without_measurements() {
    let phrases = ["every node needs five minutes of CPU measurements"];
    let young = |node: &mut NodeStatus| node.uptime_seconds = 200;
    cluster_with_cpu(&[0.9; 3]).with_node(1, young).check(Verdict::Unknown, 3, &phrases);
    let older = |node: &mut NodeStatus| node.processor_share = None;
    cluster_with_cpu(&[0.9; 3]).with_all_nodes(older).check(Verdict::Unknown, 3, &phrases);
    cluster_with_cpu(&[]).check(Verdict::Unknown, 0, &[]);
}

#[test]
fn zones_are_assessed_separately() {
    let zones = ["a", "a", "b", "c"];
    let phrases = ["Add a node in zone b: CPU usage is 70 %", "--zone b"];
    let uneven = cluster_with_cpu(&[0.4, 0.4, 0.7, 0.5]).zones(&zones);
    uneven.check(Verdict::Add, 5, &phrases);
    let all = cluster_with_cpu(&[0.7; 3]).zones(&["a", "b", "c"]);
    all.check(Verdict::Add, 6, &["Add 3 nodes in zones a, b and c"]);
    let idle = cluster_with_cpu(&[0.05, 0.05, 0.1, 0.1]).zones(&["a", "b", "c", "c"]);
    let idle = idle.with_all_nodes(|node| node.data_bytes = GIB);
    idle.check(Verdict::Remove, 3, &["quorate node drain 4"]);
    // With more zones than replicas per range, all nodes form one pool.
    let many = cluster_with_cpu(&[0.7; 4]).zones(&["a", "b", "c", "d"]);
    many.check(Verdict::Add, 5, &["Add a node: "]);
}

#[test]
fn only_a_node_that_can_be_drained_is_removed() {
    let mut idle = cluster_with_cpu(&[0.01; 4]).with_all_nodes(|node| node.data_bytes = GIB);
    idle.required = vec![4];
    idle.check(Verdict::Remove, 3, &["quorate node drain 3"]);
    idle.required = vec![1, 2, 3, 4];
    idle.check(Verdict::Enough, 4, &[]);
}

#[test]
fn new_nodes_get_a_region_and_space_for_new_replicas() {
    let regions = cluster_with_cpu(&[0.4, 0.7, 0.4])
        .with_all_nodes(|node| node.region = format!("r{}", node.id));
    regions.check(Verdict::Add, 4, &["--locality region=r2,zone=default"]);
    let mut pair =
        cluster_with_cpu(&[0.1; 2]).with_all_nodes(|node| node.disk_free_bytes = 10 * GIB);
    (pair.layout.replication, pair.layout.replication_grows) = (1, true);
    pair.check(Verdict::Add, 7, &[]);
}
