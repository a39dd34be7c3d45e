//! Fault injection. Each fault starts at its planned time, lasts for a while, and is then undone.

use std::time::Duration;

use quorate_cluster::transport::FaultRates;
use quorate_storage::disk::sim::{Fault as DiskFault, FaultError, Operation, SeededRng};

use crate::draws::log_uniform;
use crate::flapping::Flap;
use crate::lasting_faults::OVERRUN;
use crate::milestones::Milestone;
use crate::plan::Family;
use crate::world::{Links, SharedWorld};

/// An arbitrary number, taken modulo the node count, so that a plan keeps its faults with fewer nodes.
type Node = u64;

/// Maximum temporary clock skew, in either direction.
const OFFSET_MAX_MILLIS: u64 = 400;
/// Maximum permanent clock jump, in either direction.
const JUMP_MAX_MILLIS: u64 = 4_000;
/// Maximum delay of a late duplicate of a message.
const DUPLICATE_DELAY_MAX: Duration = Duration::from_secs(6);
/// Maximum number of bits that one fault flips.
const FLIPS_MAX: u64 = 12;
/// Maximum time to wait for a snapshot transfer, a split or a merge to interrupt.
const MILESTONE_WAIT: Duration = Duration::from_secs(4);
/// A scheduled power failure occurs within this many mutating disk operations.
const OPERATIONS_MAX: u64 = 60;

/// A fault or topology change that the simulator injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A node is partitioned from all others.
    Isolate(Node),
    /// The nodes whose bit is set are partitioned from the others, in both directions.
    Partition(u64),
    /// One-way partition: the nodes whose bit is set receive from the others, but cannot send to them.
    OneWayPartition(u64),
    /// Partial partition: two nodes cannot reach each other, but the others reach both.
    PartialPartition(Node, Node),
    /// Links drop, delay and duplicate messages.
    BadLinks {
        /// Dropped messages, per thousand.
        lost: u64,
        /// Delayed messages, per thousand.
        slow: u64,
        /// Duplicated messages, per thousand.
        duplicated: u64,
    },
    /// A node's messages, in both directions, are held for a while and then delivered.
    Pause(Node),
    /// The connections from one node to another break.
    BreakConnections(Node, Node),
    /// A process is killed. Its writes survive, synced or not.
    Kill(Node),
    /// A node loses power: unsynced writes are lost, torn or reordered.
    PowerCut(Node),
    /// All nodes lose power at once.
    PowerCutAll,
    /// A node loses power in the middle of a write, after this many more disk operations.
    PowerFails(Node, u64),
    /// A disk's syncs fail until its node restarts.
    SyncFails(Node),
    /// Another program fills the disks of the nodes whose bit is set, except for this percentage.
    FillDisks(u64, u64),
    /// After this many syncs of a node's log or engine, the writes of one are lost. The node later loses power.
    LoseSync(Node, Part, u64),
    /// All writes to a disk fail with `ENOSPC` until its node restarts, although it reports free space.
    DiskFull(Node),
    /// A disk's syncs take this many microseconds.
    SlowDisk(Node, u64),
    /// A clock is temporarily skewed by this many milliseconds.
    ClockSkew(Node, i64),
    /// Range leaders transfer leadership to this node, where it has a replica.
    TransferLeadership(Node),
    /// This many messages per thousand are delivered again seconds later, even to a restarted process.
    LateDuplicates(u64),
    /// A node's messages and syncs take up to this many microseconds longer.
    SlowNode(Node, u64),
    /// The next snapshot transfer is interrupted after this many chunks, in the given way.
    InterruptSnapshot(u64, Interruption),
    /// A node is interrupted while the next entry that ends a range is in flight.
    InterruptChange {
        /// Whether to wait for the entry that holds a log for a merge instead.
        awaits_hold: bool,
        /// Whether the node is the leader, which sent the entry, or a follower.
        is_leader: bool,
        /// How it is interrupted.
        flap: Flap,
    },
    /// A process is killed, and many messages that it received at startup are replayed to its successor.
    ReplayAfterRestart(Node),
    /// A clock jumps by this many milliseconds and stays there.
    ClockJump(Node, i64),
    /// Reads of a node's log or engine files fail until it restarts.
    ReadFails(Node, Part),
    /// A node's process is killed, and this many bits of its log or engine files are flipped permanently.
    FlipBits(Node, Part, u64),
    /// A replica moves to another node. Each field is an arbitrary number, taken modulo the number of
    /// choices.
    Move {
        /// Selects the range.
        range: u64,
        /// Selects the replica to move.
        from: u64,
        /// Selects the destination among the nodes without a replica.
        to: u64,
    },
    /// A node's region is partitioned from the other regions.
    IsolateRegion(Node),
    /// The leader of a range (selected by an arbitrary number) is partitioned, and all other clocks run ahead
    /// of its clock.
    ExpireLeaderLease(u64),
    /// A node is drained for a while.
    Drain(Node),
    /// A keyspace, selected by an arbitrary number, gets this replication factor.
    SetReplication(u64, u32),
    /// A node is isolated and then loses power, for so long that its replicas are rebuilt.
    Outage(Node),
    /// A node and its disk are permanently lost.
    LoseNode(Node),
    /// The last node, which is then not an initial member, joins the cluster.
    Join,
    /// A range splits. Both fields are arbitrary numbers.
    SplitRange {
        /// Selects the keyspace.
        keyspace: u64,
        /// Selects the split key among the keys that are, or soon will be, in use.
        key: u64,
    },
    /// Two adjacent ranges of a `strong` or `mixed` keyspace merge. If each has only one range, one splits first.
    MergeRange {
        /// Selects the keyspace.
        keyspace: u64,
        /// Selects the range boundary to remove.
        boundary: u64,
    },
    /// A misdirected engine write: (node, writes before it, sectors by which it is displaced). The node loses
    /// power before that write is synced.
    MisdirectWrite(Node, u64, u64),
    /// The directed links whose bit is set drop all messages. Bit `8 * sender + receiver` stands for a link.
    BlockLinks(u64),
    /// All other nodes are connected only to this one.
    Star(Node),
    /// Each node is connected only to its neighbours in a line that starts at this node.
    Chain(Node),
    /// The messages that a node receives are delayed by this many milliseconds.
    DelayInbound(Node, u64),
    /// A disk completes no sync.
    StallDisk(Node),
    /// The leader of a range, selected by an arbitrary number, is interrupted.
    FlapLeader(u64, Flap),
}

/// The files of a node that a disk fault targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The WAL, which all groups share.
    Log,
    /// The engine's files, which all ranges share.
    Engine,
}

impl Part {
    pub(crate) const fn dir(self) -> &'static str {
        match self {
            Part::Log => "log",
            Part::Engine => "engine",
        }
    }
}

/// How a snapshot transfer is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The sender and receiver are partitioned from each other.
    Link,
    /// The receiver is killed.
    Receiver,
    /// The sender is killed.
    Sender,
}

impl Fault {
    /// Whether it is an operator's request rather than a failure.
    pub(crate) const fn is_operation(self) -> bool {
        matches!(
            self,
            Fault::TransferLeadership(_)
                | Fault::Move { .. }
                | Fault::SplitRange { .. }
                | Fault::MergeRange { .. }
                | Fault::Drain(_)
                | Fault::SetReplication(..)
        )
    }

    /// Whether the fault permanently corrupts one copy of stored data.
    pub(crate) const fn corrupts_data(self) -> bool {
        matches!(
            self,
            Fault::FlipBits(..)
                | Fault::LoseNode(_)
                | Fault::MisdirectWrite(..)
                | Fault::LoseSync(..)
        )
    }
}

/// A kind of fault: its family, and a function that generates a random instance.
#[derive(Clone, Copy)]
pub(crate) struct Kind {
    pub(crate) family: Family,
    pub(crate) generate: fn(&mut SeededRng) -> Fault,
}

pub(crate) const fn kind(family: Family, generate: fn(&mut SeededRng) -> Fault) -> Kind {
    Kind { family, generate }
}

/// The kinds of network, crash, disk and clock faults.
pub(crate) const KINDS: &[Kind] = &[
    kind(Family::Network, |rng| Fault::Isolate(rng.next_u64())),
    kind(Family::Network, |rng| Fault::Partition(rng.next_u64())),
    kind(Family::Network, |rng| Fault::OneWayPartition(rng.next_u64())),
    kind(Family::Network, |rng| Fault::PartialPartition(rng.next_u64(), rng.next_u64())),
    kind(Family::Network, |rng| Fault::BadLinks {
        lost: rng.below(80),
        slow: rng.below(80),
        duplicated: 0,
    }),
    kind(Family::Network, |rng| Fault::BadLinks {
        lost: rng.below(20),
        slow: rng.below(20),
        duplicated: rng.below(60),
    }),
    kind(Family::Network, |rng| Fault::Pause(rng.next_u64())),
    kind(Family::Network, |rng| Fault::BreakConnections(rng.next_u64(), rng.next_u64())),
    kind(Family::Network, |rng| Fault::TransferLeadership(rng.next_u64())),
    kind(Family::Crashes, |rng| Fault::Kill(rng.next_u64())),
    kind(Family::Crashes, |rng| Fault::PowerCut(rng.next_u64())),
    kind(Family::Crashes, |_| Fault::PowerCutAll),
    kind(Family::Crashes, |rng| Fault::PowerFails(rng.next_u64(), rng.below(OPERATIONS_MAX))),
    kind(Family::Disks, |rng| Fault::SyncFails(rng.next_u64())),
    kind(Family::Disks, |rng| Fault::DiskFull(rng.next_u64())),
    kind(Family::Disks, |rng| Fault::SlowDisk(rng.next_u64(), log_uniform(rng, 2_000, 800_000))),
    kind(Family::Clocks, |rng| {
        let millis = rng.below(2 * OFFSET_MAX_MILLIS) as i64 - OFFSET_MAX_MILLIS as i64;
        Fault::ClockSkew(rng.next_u64(), millis)
    }),
    kind(Family::Network, |rng| Fault::LateDuplicates(5 + rng.below(60))),
    kind(Family::Network, |rng| Fault::SlowNode(rng.next_u64(), log_uniform(rng, 2_000, 300_000))),
    kind(Family::Network, |rng| {
        let interruption = [Interruption::Link, Interruption::Receiver, Interruption::Sender];
        Fault::InterruptSnapshot(rng.below(4), interruption[rng.below(3) as usize])
    }),
    kind(Family::Crashes, |rng| Fault::ReplayAfterRestart(rng.next_u64())),
    kind(Family::Clocks, |rng| {
        let millis = rng.below(2 * JUMP_MAX_MILLIS) as i64 - JUMP_MAX_MILLIS as i64;
        Fault::ClockJump(rng.next_u64(), millis)
    }),
    kind(Family::Disks, |rng| Fault::ReadFails(rng.next_u64(), part(rng))),
    kind(Family::Disks, |rng| Fault::FlipBits(rng.next_u64(), part(rng), 1 + rng.below(FLIPS_MAX))),
    kind(Family::Disks, |rng| {
        Fault::MisdirectWrite(rng.next_u64(), rng.below(40), 1 + rng.below(64))
    }),
    kind(Family::Network, |rng| Fault::BlockLinks(rng.next_u64())),
    kind(Family::Network, |rng| Fault::DelayInbound(rng.next_u64(), log_uniform(rng, 20, 5_000))),
    kind(Family::Disks, |rng| Fault::StallDisk(rng.next_u64())),
];

fn part(rng: &mut SeededRng) -> Part {
    if rng.percent(50) { Part::Log } else { Part::Engine }
}

/// A scheduled fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledFault {
    /// The fault's index in the seed's plan.
    pub number: usize,
    /// Start time, measured from the start of the workload.
    pub at: Duration,
    /// Time until the fault is undone.
    pub duration: Duration,
    /// The fault to inject.
    pub fault: Fault,
}

/// Maximum delay of a message on a bad link.
const SLOW_MAX_MICROS: u64 = 150_000;

/// Injects one fault at its planned time, and later undoes it.
pub(crate) async fn inject(world: SharedWorld, planned: ScheduledFault) {
    tokio::time::sleep(planned.at).await;
    let ScheduledFault { number, fault, .. } = planned;
    world.trace.line(|| format!("fault {number}: {}", fault.describe(&world)));
    world.count_fault();
    let at = |node: Node| (node % world.len() as u64) as usize;
    let sides = |bits: u64| {
        let (left, right): (Vec<usize>, Vec<usize>) =
            world.all().partition(|at| bits >> at & 1 == 1);
        (left, right)
    };
    match fault {
        Fault::Isolate(node) => {
            let others = world.all().filter(|other| *other != at(node)).collect();
            world.partition_for((vec![at(node)], others), true, planned.duration).await;
        }
        Fault::Partition(bits) => world.partition_for(sides(bits), true, planned.duration).await,
        Fault::OneWayPartition(bits) => {
            world.partition_for(sides(bits), false, planned.duration).await
        }
        Fault::PartialPartition(one, other) if at(one) != at(other) => {
            let pair = (vec![at(one)], vec![at(other)]);
            world.partition_for(pair, true, planned.duration).await;
        }
        Fault::PartialPartition(..) => {}
        Fault::BadLinks { lost, slow, duplicated } => {
            world.set_fault_rates(FaultRates {
                lost_per_mille: lost,
                slow_per_mille: slow,
                slow_max_micros: SLOW_MAX_MICROS,
                duplicated_per_mille: duplicated,
                ..FaultRates::default()
            });
            tokio::time::sleep(planned.duration).await;
            world.set_fault_rates(FaultRates::default());
        }
        Fault::Pause(node) => {
            // Healing cannot release the messages that are already held.
            let left = world.plan.time.saturating_sub(planned.at) + OVERRUN;
            world.pause(at(node), planned.duration.min(left));
        }
        Fault::BreakConnections(one, other) => world.break_connections(at(one), at(other)),
        Fault::TransferLeadership(node) => world.transfer_leadership(at(node)).await,
        Fault::Kill(node) => {
            world.kill(at(node));
            world.restart_after(at(node), planned.duration);
        }
        Fault::PowerCut(node) => {
            world.cut_power(at(node));
            world.restart_after(at(node), planned.duration);
        }
        Fault::PowerCutAll => {
            world.all().for_each(|at| world.cut_power(at));
            for at in world.all() {
                world.restart_after(at, planned.duration / 4);
            }
        }
        Fault::PowerFails(node, operations) => {
            world.disk(at(node)).fail_power_after(operations);
            tokio::time::sleep(planned.duration).await;
            world.cut_power(at(node));
            world.restart_after(at(node), planned.duration);
        }
        Fault::SyncFails(node) => world.fail_disk(at(node), "", Operation::Sync, FaultError::Io),
        Fault::DiskFull(node) => world.fail_disk(at(node), "", Operation::Write, FaultError::Full),
        Fault::SlowDisk(node, micros) => {
            let slow = Duration::from_micros(micros);
            world.disk(at(node)).set_sync_latency(slow);
            tokio::time::sleep(planned.duration).await;
            let default_latency = world.plan.settings.sync_latency;
            world.disk(at(node)).set_sync_latency(default_latency);
        }
        Fault::ClockSkew(node, millis) => {
            world.set_clock_offset(at(node), millis);
            tokio::time::sleep(planned.duration).await;
            world.set_clock_offset(at(node), 0);
        }
        Fault::LateDuplicates(late) => {
            world.set_fault_rates(FaultRates {
                late_per_mille: late,
                late_max: DUPLICATE_DELAY_MAX,
                ..FaultRates::default()
            });
            tokio::time::sleep(planned.duration).await;
            world.set_fault_rates(FaultRates::default());
        }
        Fault::SlowNode(node, micros) => {
            world.slow_down(at(node), Duration::from_micros(micros));
            tokio::time::sleep(planned.duration).await;
            world.slow_down(at(node), Duration::ZERO);
        }
        Fault::InterruptSnapshot(chunks, interruption) => {
            interrupt_snapshot(&world, chunks, interruption, planned.duration).await;
        }
        Fault::InterruptChange { awaits_hold, is_leader, flap } => {
            let awaited = if awaits_hold { Milestone::Hold } else { Milestone::End };
            if let Some((from, to)) =
                world.milestones.wait(MILESTONE_WAIT, |it| it == awaited).await
            {
                world.interrupt(if is_leader { from } else { to }, flap, planned.duration).await;
            }
        }
        Fault::ReplayAfterRestart(node) => {
            world.redeliver_after_restart(at(node));
            world.kill(at(node));
            world.restart_after(at(node), planned.duration);
        }
        Fault::ClockJump(node, millis) => world.set_clock_offset(at(node), millis),
        Fault::ReadFails(node, part) => {
            world.fail_disk(at(node), &format!("/{}", part.dir()), Operation::Read, FaultError::Io);
        }
        Fault::FillDisks(bits, percent) => {
            world.fill_disks(&sides(bits).0, percent, planned.duration).await
        }
        Fault::LoseSync(node, part, syncs) if world.mark_corrupt(at(node)) => {
            crate::disk_faults::lose_sync(&world, at(node), part, syncs, planned.duration).await;
        }
        Fault::FlipBits(node, part, bits) if world.mark_corrupt(at(node)) => {
            world.kill(at(node));
            world.flip_bits(at(node), part, bits);
            world.restart_after(at(node), planned.duration);
        }
        Fault::MisdirectWrite(node, writes, sectors) if world.mark_corrupt(at(node)) => {
            let part = Part::Engine.dir();
            let disk = world.disk(at(node));
            disk.misdirect_after(&format!("/{part}"), writes, sectors);
            tokio::time::sleep(planned.duration).await;
            world.cut_power(at(node));
            world.restart_after(at(node), planned.duration);
        }
        Fault::FlipBits(..) | Fault::MisdirectWrite(..) | Fault::LoseSync(..) => {}
        Fault::Move { range, from, to } => world.begin_move(range, from, to).await,
        Fault::SplitRange { keyspace, key } => world.begin_split(keyspace, key).await,
        Fault::MergeRange { keyspace, boundary } => {
            world.prepare_boundary(keyspace, boundary, planned.duration).await;
            world.begin_merge(keyspace, boundary).await;
        }
        Fault::Join => world.join(),
        Fault::SetReplication(keyspace, replicas) => {
            world.change_replication(keyspace, replicas).await
        }
        Fault::Outage(node) => world.outage(at(node), planned.duration).await,
        Fault::LoseNode(node) => world.lose(at(node)),
        Fault::BlockLinks(bits) => {
            world.block_for(masked_links(&world, bits), planned.duration).await
        }
        Fault::Star(hub) => {
            let links = world.links_where(|from, to| from != at(hub) && to != at(hub));
            world.block_for(links, planned.duration).await;
        }
        Fault::Chain(first) => {
            let place = |node: usize| (node + world.len() - at(first)) % world.len();
            let links = world.links_where(|from, to| place(from).abs_diff(place(to)) > 1);
            world.block_for(links, planned.duration).await;
        }
        Fault::DelayInbound(node, millis) => {
            world.delay_inbound(at(node), Duration::from_millis(millis));
            tokio::time::sleep(planned.duration).await;
            world.delay_inbound(at(node), Duration::ZERO);
        }
        Fault::StallDisk(node) => {
            world.set_stalled(at(node), true);
            tokio::time::sleep(planned.duration).await;
            world.set_stalled(at(node), false);
        }
        Fault::FlapLeader(range, flap) => world.flap_leader(range, flap, planned.duration).await,
        Fault::IsolateRegion(node) => world.isolate_region(at(node), planned.duration).await,
        Fault::ExpireLeaderLease(range) => world.expire_leader_lease(range, planned.duration).await,
        Fault::Drain(node) => {
            world.drain(at(node), true).await;
            tokio::time::sleep(planned.duration).await;
            world.drain(at(node), false).await;
        }
    }
}

fn masked_links(world: &SharedWorld, bits: u64) -> Links {
    world.links_where(|from, to| bits >> (8 * from + to) & 1 == 1)
}

/// Waits for a snapshot transfer and interrupts it midway.
async fn interrupt_snapshot(
    world: &SharedWorld,
    chunks: u64,
    interruption: Interruption,
    duration: Duration,
) {
    let is_awaited = |it| matches!(it, Milestone::SnapshotChunk(number) if number >= chunks);
    let Some((from, to)) = world.milestones.wait(MILESTONE_WAIT, is_awaited).await else {
        return;
    };
    match interruption {
        Interruption::Link => world.partition_for((vec![from], vec![to]), true, duration).await,
        Interruption::Receiver | Interruption::Sender => {
            let at = if interruption == Interruption::Sender { from } else { to };
            world.kill(at);
            world.restart_after(at, duration);
        }
    }
}

/// A disk fault that fails every operation of one kind from now on.
pub(crate) fn permanent_fault(operation: Operation, error: FaultError) -> DiskFault {
    DiskFault { operation, path_contains: String::new(), after: 0, times: u64::MAX, error }
}

impl Fault {
    /// Describes the fault, with concrete node numbers starting at 1.
    fn describe(self, world: &SharedWorld) -> String {
        let name = |node: Node| node % world.len() as u64 + 1;
        let names = |bits: u64| {
            let side = world.all().filter(|at| bits >> at & 1 == 1);
            side.map(|at| at + 1).collect::<Vec<_>>()
        };
        match self {
            Fault::Isolate(node) => format!("node {} is isolated", name(node)),
            Fault::Partition(bits) => {
                format!("nodes {:?} are partitioned from the rest", names(bits))
            }
            Fault::OneWayPartition(bits) => {
                format!("messages from nodes {:?} are dropped", names(bits))
            }
            Fault::PartialPartition(one, other) => {
                format!("nodes {} and {} are partitioned from each other", name(one), name(other))
            }
            Fault::BadLinks { lost, slow, duplicated } => {
                format!("per 1000 messages: {lost} lost, {slow} delayed, {duplicated} duplicated")
            }
            Fault::Pause(node) => format!("node {} is paused", name(node)),
            Fault::BreakConnections(one, other) => {
                format!("connections from node {} to {} break", name(one), name(other))
            }
            Fault::Kill(node) => format!("node {} is killed", name(node)),
            Fault::PowerCut(node) => format!("node {} loses power", name(node)),
            Fault::PowerCutAll => "all nodes lose power".to_owned(),
            Fault::PowerFails(node, after) => {
                format!("node {}'s power fails after {after} more writes", name(node))
            }
            Fault::SyncFails(node) => format!("node {}'s syncs fail", name(node)),
            Fault::FillDisks(bits, percent) => {
                format!("the disks of nodes {:?} have {percent} % free", names(bits))
            }
            Fault::LoseSync(node, part, _) => {
                format!("node {}'s {} loses a synced write", name(node), part.dir())
            }
            Fault::DiskFull(node) => format!("node {}'s disk is full", name(node)),
            Fault::SlowDisk(node, micros) => {
                format!("node {}'s syncs take {micros} us", name(node))
            }
            Fault::ClockSkew(node, millis) => {
                format!("node {}'s clock is off by {millis} ms", name(node))
            }
            Fault::Move { .. } => "replica move requested".to_owned(),
            Fault::SplitRange { .. } => "range split requested".to_owned(),
            Fault::MergeRange { .. } => "range merge requested".to_owned(),
            Fault::IsolateRegion(node) => format!("the region of node {} is isolated", name(node)),
            Fault::ExpireLeaderLease(_) => {
                let millis = world.plan.settings.clock_error_ms;
                format!("a leader is isolated, and other clocks advance by {millis} ms")
            }
            Fault::BlockLinks(bits) => {
                let links =
                    masked_links(world, bits).into_iter().map(|(from, to)| (from + 1, to + 1));
                format!("links {:?} drop all messages", links.collect::<Vec<_>>())
            }
            Fault::Chain(first) => {
                format!("nodes are connected in a chain from node {}", name(first))
            }
            Fault::Star(hub) => format!("nodes are connected only to node {}", name(hub)),
            Fault::DelayInbound(node, millis) => {
                format!("messages to node {} take {millis} ms longer", name(node))
            }
            Fault::StallDisk(node) => format!("node {}'s disk stalls", name(node)),
            Fault::FlapLeader(_, flap) => format!("a leader is interrupted: {flap:?}"),
            Fault::Join => "the last node joins".to_owned(),
            Fault::SetReplication(_, replicas) => format!("replication {replicas} requested"),
            Fault::Outage(node) => format!("node {} has a long outage", name(node)),
            Fault::LoseNode(node) => format!("node {} is permanently lost", name(node)),
            Fault::Drain(node) => format!("node {} is drained temporarily", name(node)),
            Fault::TransferLeadership(node) => {
                format!("leadership is transferred to node {}", name(node))
            }
            Fault::LateDuplicates(late) => format!("{late} per 1000 messages are redelivered late"),
            Fault::SlowNode(node, micros) => {
                format!("node {} is slowed by up to {micros} us", name(node))
            }
            Fault::InterruptSnapshot(chunks, interruption) => {
                format!("the next snapshot is interrupted after {chunks} chunks: {interruption:?}")
            }
            Fault::InterruptChange { is_leader, flap, .. } => {
                let role = if is_leader { "the leader" } else { "a follower" };
                format!("{role} is interrupted in the next split or merge: {flap:?}")
            }
            Fault::ReplayAfterRestart(node) => {
                let node = name(node);
                format!("node {node} is killed, and its earliest messages are redelivered")
            }
            Fault::ClockJump(node, millis) => {
                format!("node {}'s clock jumps by {millis} ms permanently", name(node))
            }
            Fault::ReadFails(node, part) => {
                format!("reads of node {}'s {} fail", name(node), part.dir())
            }
            Fault::FlipBits(node, part, bits) => {
                let part = part.dir();
                format!("{bits} bits of node {}'s {part} flip while it is down", name(node))
            }
            Fault::MisdirectWrite(node, writes, sectors) => format!(
                "node {}'s engine misdirects a write by {sectors} sectors after {writes} writes, then loses power",
                name(node)
            ),
        }
    }
}
