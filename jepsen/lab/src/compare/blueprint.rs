//! The cluster that a comparison builds: its zones, its ranges and the sides of its partition. No I/O.

use std::collections::BTreeMap;

use quorate_availability::{Layout, LayoutNode, LayoutRange};
use quorate_types::{Mode, NodeId};

use super::sides::Sides;
use crate::cluster::NodePlacement;
use crate::error::LabError;
use crate::plan::{NODES_MAX, shell_argument};

/// One range would flatter every level, because one side would have the majority of every key.
const RANGES_DEFAULT: u16 = 16;
const RANGES_MAX: u16 = 256;
/// A copy of more ranges has one range for each distinct set of primaries, which serves the same shares.
const COPIED_RANGES_MAX: usize = 32;

/// The layout that the user asks for.
#[derive(Clone, Debug, Default)]
pub struct LayoutOptions {
    /// The number of Quorate's ranges, from 1 to 256; `None` means 16.
    pub ranges: Option<u16>,
    /// Zone names, which are assigned to the nodes in turn, or a single number of zones.
    pub zones: Vec<String>,
    /// The nodes, zones or regions of one side. If empty, the shape of the partition determines the sides.
    pub partitioned: Vec<String>,
    /// The keyspace to copy. It determines the nodes, zones, ranges and replicas.
    pub like: Option<Original>,
}

/// A keyspace of a running cluster.
#[derive(Clone, Debug)]
pub struct Original {
    /// The cluster's endpoints, separated by commas.
    pub endpoints: String,
    /// The keyspace's name.
    pub keyspace: String,
    /// Its layout.
    pub layout: Layout,
}

/// A validated layout, with nodes numbered from 1.
#[derive(Clone, Debug)]
pub(crate) struct Blueprint {
    /// Empty if the nodes have no zones.
    pub(crate) nodes: Vec<LayoutNode>,
    pub(crate) ranges: u16,
    /// The ranges to copy. If empty, the cluster places its replicas.
    pub(crate) copied: Vec<LayoutRange>,
    /// The sides, if the user named one.
    pub(crate) sides: Option<Sides>,
    /// How a copy differs from its original.
    pub(crate) remarks: Vec<String>,
}

impl Original {
    /// The replication factor.
    ///
    /// # Errors
    ///
    /// [`LabError::Refused`] if the lab cannot copy the keyspace.
    pub(crate) fn replication(&self) -> Result<u8, LabError> {
        let (keyspace, nodes) = (&self.keyspace, self.layout.nodes.len());
        let hint = "`quorate explain --if-partitioned` predicts for any cluster";
        let mut counts = self.layout.ranges.iter().map(|range| range.primaries.len());
        let replicas = counts.next().unwrap_or(0);
        if counts.any(|count| count != replicas) {
            let message = format!("the replicas of keyspace {keyspace} are changing");
            return Err(LabError::refused(message, "try again when no range is moving"));
        }
        if nodes > NODES_MAX || replicas < 3 {
            let message = format!(
                "--like copies up to {NODES_MAX} nodes with at least 3 replicas, but keyspace {keyspace} \
                 has {replicas} on {nodes} nodes"
            );
            return Err(LabError::refused(message, hint));
        }
        Ok(u8::try_from(replicas).expect("the node count is small"))
    }
}

impl LayoutOptions {
    /// The flags that state these options, each preceded by a space.
    pub(crate) fn flags(&self) -> String {
        let mut flags = match &self.like {
            Some(it) => {
                format!(" --like {} --keyspace {}", shell_argument(&it.endpoints), it.keyspace)
            }
            None => format!(" --ranges {}", self.ranges.unwrap_or(RANGES_DEFAULT)),
        };
        for (flag, names) in [("zones", &self.zones), ("partitioned", &self.partitioned)] {
            if !names.is_empty() {
                flags += &format!(" --{flag} {}", shell_argument(&names.join(",")));
            }
        }
        flags
    }

    fn zone_names(&self, nodes: usize) -> Result<Vec<String>, LabError> {
        let count = match &self.zones[..] {
            [one] => one.parse::<usize>().ok(),
            _ => None,
        };
        let is_invalid = |name: &String| name.is_empty() || name.contains(char::is_whitespace);
        if count == Some(0)
            || count.unwrap_or(self.zones.len()) > nodes
            || self.zones.iter().any(is_invalid)
        {
            let message = format!("--zones {:?} is invalid", self.zones.join(","));
            let hint = format!("give a number from 1 to {nodes}, or up to {nodes} names");
            return Err(LabError::refused(message, hint));
        }
        let letters = |count| ('a'..='z').take(count).map(String::from).collect();
        Ok(count.map_or_else(|| self.zones.clone(), letters))
    }
}

impl Blueprint {
    /// One range, on nodes without zones.
    pub(crate) const SINGLE_RANGE: Self =
        Self { nodes: Vec::new(), ranges: 1, copied: Vec::new(), sides: None, remarks: Vec::new() };

    /// Validates the options for a cluster of `nodes` nodes.
    ///
    /// # Errors
    ///
    /// [`LabError::Refused`] describes the invalid option.
    pub(crate) fn new(options: &LayoutOptions, nodes: usize) -> Result<Self, LabError> {
        let ranges = options.ranges.unwrap_or(RANGES_DEFAULT);
        if !(1..=RANGES_MAX).contains(&ranges) {
            let message = format!("--ranges {ranges} must be from 1 to {RANGES_MAX}");
            return Err(LabError::refused(message, ""));
        }
        let zones = options.zone_names(nodes)?;
        let node = |index: usize| LayoutNode {
            id: NodeId(index as u64 + 1),
            zone: zones.iter().cycle().nth(index).cloned().unwrap_or_default(),
            region: String::new(),
            is_up: true,
        };
        let new =
            Layout { mode: Mode::Mixed, nodes: (0..nodes).map(node).collect(), ranges: vec![] };
        let layout = options.like.as_ref().map_or(&new, |original| &original.layout);
        let sides = sides(layout, &options.partitioned)?;
        Ok(match &options.like {
            Some(original) => Self { sides, ..Self::copy(original) },
            None if zones.is_empty() => Self { ranges, sides, ..Self::SINGLE_RANGE },
            None => Self { nodes: new.nodes, ranges, sides, ..Self::SINGLE_RANGE },
        })
    }

    fn copy(original: &Original) -> Self {
        let layout = &original.layout;
        let numbers: BTreeMap<NodeId, NodeId> =
            layout.nodes.iter().zip(1..).map(|(node, number)| (node.id, NodeId(number))).collect();
        let mut copied: Vec<LayoutRange> = Vec::new();
        for range in &layout.ranges {
            let renumbered = range.primaries.iter().filter_map(|node| numbers.get(node).copied());
            let mut primaries = Vec::from_iter(renumbered);
            primaries.sort_unstable();
            match copied.iter_mut().find(|other| other.primaries == primaries) {
                Some(same) if layout.ranges.len() > COPIED_RANGES_MAX => {
                    same.weight += range.weight
                }
                _ => copied.push(LayoutRange { primaries, weight: range.weight }),
            }
        }
        let mut remarks = vec![format!(
            "The replicas are placed like those of the {} ranges of keyspace {}. The copy has the mode \
             mixed, all its nodes are up, and it adds no latency between regions.",
            layout.ranges.len(),
            original.keyspace
        )];
        if numbers.iter().any(|(id, number)| id != number) {
            let ids = Vec::from_iter(layout.nodes.iter().map(|node| node.id.to_string()));
            remarks.push(format!("Nodes 1 to {} stand for nodes {}.", ids.len(), ids.join(", ")));
        }
        let node = |node: &LayoutNode| LayoutNode { id: numbers[&node.id], ..node.clone() };
        let ranges = u16::try_from(copied.len()).expect("few nodes form few sets");
        Self {
            nodes: layout.nodes.iter().map(node).collect(),
            ranges,
            copied,
            sides: None,
            remarks,
        }
    }

    /// How each node is started. In a copy, weights follow the replicas, so that the cluster does not rebalance them.
    pub(crate) fn placements(&self) -> Vec<NodePlacement> {
        let placement = |node: &LayoutNode| {
            let zone = format!("zone={}", node.zone.replace(',', "_"));
            let replicas = self.copied.iter().filter(|range| range.primaries.contains(&node.id));
            NodePlacement {
                locality: match &node.region[..] {
                    "" => zone,
                    region => format!("region={region},{zone}"),
                },
                weight: replicas.count().max(1),
            }
        };
        self.nodes.iter().map(placement).collect()
    }
}

/// The sides if `names` are cut off, by position in the layout. They are the minority, unless they are more than half.
fn sides(layout: &Layout, names: &[String]) -> Result<Option<Sides>, LabError> {
    if names.is_empty() {
        return Ok(None);
    }
    let selected = layout.select(names).map_err(|message| LabError::refused(message, ""))?;
    let (mut minority, mut majority): (Vec<usize>, Vec<usize>) = (1..=layout.nodes.len())
        .partition(|number| selected.contains(&layout.nodes[number - 1].id));
    if majority.is_empty() {
        let message = "--partitioned selects every node, which leaves no other side";
        return Err(LabError::refused(message, "name the nodes of one side only"));
    }
    if minority.len() > majority.len() {
        std::mem::swap(&mut minority, &mut majority);
    }
    Ok(Some(Sides { majority, minority }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn names(text: &str) -> Vec<String> {
        text.split(',').map(String::from).collect()
    }

    #[test]
    fn zones_are_assigned_in_turn_and_name_sides() {
        let options = |zones, side| LayoutOptions {
            zones: names(zones),
            partitioned: names(side),
            ..LayoutOptions::default()
        };
        let minority = |zones, side| {
            Blueprint::new(&options(zones, side), 5).ok().and_then(|it| Some(it.sides?.minority))
        };
        assert_eq!(minority("3", "a"), Some(vec![1, 4]));
        assert_eq!(minority("x,x,y", "x"), Some(vec![3]));
        for (zones, side) in [("0", "1"), ("6", "1"), ("a,,b", "1"), ("2", "a,b"), ("2", "c")] {
            assert_eq!(minority(zones, side), None, "{zones} {side}");
        }
    }

    #[test]
    fn a_copy_renumbers_nodes_and_joins_many_equal_ranges() {
        let node = |id| LayoutNode {
            id: NodeId(id),
            zone: "z".to_owned(),
            region: String::new(),
            is_up: true,
        };
        let range = |ids: [u64; 3]| LayoutRange { primaries: ids.map(NodeId).into(), weight: 1.0 };
        let ranges = [vec![range([2, 5, 7]); 30], vec![range([9, 5, 2]); 10]].concat();
        let layout = Layout { mode: Mode::Strong, nodes: [2, 5, 7, 9].map(node).into(), ranges };
        let like = Some(Original { endpoints: String::new(), keyspace: "k".to_owned(), layout });
        let options = LayoutOptions { like, partitioned: names("9"), ..LayoutOptions::default() };
        let copy = Blueprint::new(&options, 4).unwrap();
        let weighted = |ids, weight| LayoutRange { weight, ..range(ids) };
        assert_eq!(copy.copied, [weighted([1, 2, 3], 30.0), weighted([1, 2, 4], 10.0)]);
        assert_eq!(copy.sides.unwrap().minority, [4]);
    }
}
