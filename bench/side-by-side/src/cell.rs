//! Benchmark cells. A cell is one kind of request at one load on one store.

use std::fmt;

/// Maximum number of streams that in-flight requests are spread over.
const STREAMS: usize = 4;

/// The number of replicas that an eventual request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Copies {
    /// Any one replica.
    One,
    /// More than half of the replicas.
    Quorum,
}

/// When a node acknowledges an eventual write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ack {
    /// Once it is on disk.
    Disk,
    /// Once it is in memory; it reaches the disk later.
    Memory,
}

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    /// Writes of 256 bytes, durable on a majority.
    Put,
    /// Linearizable reads.
    Get,
    /// Reads of the node's local state (etcd: serializable).
    StaleGet,
    /// Writes of 256 bytes, until a watcher on another node receives the event.
    Watch,
    /// A no-op call, the baseline for all unary calls.
    Empty,
    /// Writes of 256 bytes without consensus.
    EventualPut(Copies, Ack),
    /// Reads without consensus.
    EventualGet(Copies),
}

impl Work {
    /// Whether the request is a write.
    pub const fn is_put(self) -> bool {
        matches!(self, Self::Put | Self::Watch | Self::EventualPut(..))
    }
}

impl fmt::Display for Copies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::One => "one",
            Self::Quorum => "quorum",
        })
    }
}

impl fmt::Display for Ack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk => "disk",
            Self::Memory => "memory",
        })
    }
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put => f.write_str("put"),
            Self::Get => f.write_str("linearizable get"),
            Self::StaleGet => f.write_str("stale get"),
            Self::Watch => f.write_str("put to watch event"),
            Self::Empty => f.write_str("empty call"),
            Self::EventualPut(copies, ack) => write!(f, "put at {copies}, ack = {ack}"),
            Self::EventualGet(copies) => write!(f, "get at {copies}"),
        }
    }
}

/// How requests are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Way {
    /// One call per request, and one request in flight per client.
    Unary,
    /// Few clients, each with many requests in flight on a stream.
    Streams,
}

/// One measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cell {
    /// The kind of request.
    pub work: Work,
    /// How requests are sent.
    pub way: Way,
    /// The number of requests in flight.
    pub in_flight: usize,
    /// The number of ranges that the keys are spread over (one for etcd).
    pub ranges: u16,
}

impl Cell {
    /// Creates a cell of unary calls on one range.
    pub const fn unary(work: Work, clients: usize) -> Self {
        Self {
            work,
            way: Way::Unary,
            in_flight: clients,
            ranges: 1,
        }
    }

    /// Creates a cell of streamed requests over `ranges` ranges.
    pub const fn streams(work: Work, in_flight: usize, ranges: u16) -> Self {
        Self {
            work,
            way: Way::Streams,
            in_flight,
            ranges,
        }
    }

    /// Returns the number of clients and of in-flight requests per client.
    pub fn clients_and_depth(&self) -> (usize, usize) {
        match self.way {
            Way::Unary => (self.in_flight, 1),
            Way::Streams => {
                let clients = self.in_flight.min(STREAMS);
                (clients, self.in_flight / clients)
            }
        }
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let work = self.work;
        match self.way {
            Way::Unary => write!(f, "{work}, {} client(s), unary", self.in_flight)?,
            Way::Streams => write!(f, "{work}, {} in flight on streams", self.in_flight)?,
        }
        match self.ranges {
            1 => Ok(()),
            ranges => write!(f, ", {ranges} ranges"),
        }
    }
}
