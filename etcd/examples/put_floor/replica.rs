//! Replication from a fixed leader to two followers, over plain TCP. Everything is processed in order, so
//! messages carry counts instead of IDs.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::mpsc::Sender;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, BufWriter};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

const NODES: usize = 3;
const LEADER: usize = 0;
const LINK_BUFFER_BYTES: usize = 64 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_PAUSE: Duration = Duration::from_millis(10);

/// The connections to other nodes, by node number.
type Links = BTreeMap<usize, BufWriter<OwnedWriteHalf>>;

/// An input of a replica.
pub enum Event {
    /// A client's encoded put, and the channel that reports its commit.
    Put(Vec<u8>, oneshot::Sender<()>),
    /// The local log has synced this many more batches.
    Synced(usize),
    /// A message from the node with this number.
    Received(usize, Message),
}

/// A message between the leader and a follower.
#[derive(Default)]
pub struct Message {
    /// From a follower: the batches that it has synced. From the leader: the follower's committed puts.
    completed: usize,
    /// From a follower: the number of puts that it forwards in `payload`.
    forwarded: usize,
    /// Forwarded puts, or a batch for the follower's log.
    payload: Vec<u8>,
}

/// On the leader, waits for both followers. On a follower, connects to the leader.
pub async fn connect(
    node: usize,
    leader_address: &str,
    events: &UnboundedSender<Event>,
) -> io::Result<Links> {
    let mut streams = Vec::new();
    if node == LEADER {
        let listener = TcpListener::bind(leader_address).await?;
        for follower in 1..NODES {
            streams.push((follower, listener.accept().await?.0));
        }
    } else {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let stream = loop {
            match TcpStream::connect(leader_address).await {
                Err(_) if Instant::now() < deadline => sleep(CONNECT_PAUSE).await,
                result => break result?,
            }
        };
        streams.push((LEADER, stream));
    }
    let mut links = Links::new();
    for (peer, stream) in streams {
        stream.set_nodelay(true)?;
        let (reader, writer) = stream.into_split();
        tokio::spawn(receive(peer, reader, events.clone()));
        links.insert(peer, BufWriter::with_capacity(LINK_BUFFER_BYTES, writer));
    }
    Ok(links)
}

async fn receive(
    peer: usize,
    reader: OwnedReadHalf,
    events: UnboundedSender<Event>,
) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(LINK_BUFFER_BYTES, reader);
    loop {
        let mut message = Message {
            completed: reader.read_u64().await? as usize,
            forwarded: reader.read_u64().await? as usize,
            payload: vec![0; reader.read_u64().await? as usize],
        };
        reader.read_exact(&mut message.payload).await?;
        let event = Event::Received(peer, message);
        events.send(event).map_err(io::Error::other)?;
    }
}

async fn send(link: &mut BufWriter<OwnedWriteHalf>, message: Message) -> io::Result<()> {
    if message.completed == 0 && message.payload.is_empty() {
        return Ok(());
    }
    for number in [message.completed, message.forwarded, message.payload.len()] {
        link.write_u64(number as u64).await?;
    }
    link.write_all(&message.payload).await?;
    link.flush().await
}

/// The state of one node.
pub struct Replica {
    node: usize,
    /// The maximum number of uncommitted batches.
    window: usize,
    log: Sender<Vec<u8>>,
    links: Links,
    /// The local clients that wait for a commit, oldest first.
    waiting: VecDeque<oneshot::Sender<()>>,
    /// The puts that were not replicated or forwarded yet, and how many of them each node received.
    pending: (Vec<u8>, [usize; NODES]),
    /// On the leader, the same counts for each uncommitted batch.
    uncommitted: VecDeque<[usize; NODES]>,
    /// On the leader, the batches that each node has synced. On a follower, those it has not reported yet.
    synced: [usize; NODES],
    committed: usize,
}

impl Replica {
    /// Creates a replica with an empty log.
    pub fn new(node: usize, window: usize, log: Sender<Vec<u8>>, links: Links) -> Replica {
        Replica {
            node,
            window,
            log,
            links,
            waiting: VecDeque::new(),
            pending: Default::default(),
            uncommitted: VecDeque::new(),
            synced: [0; NODES],
            committed: 0,
        }
    }

    /// Processes events until a connection or the log fails.
    pub async fn run(mut self, mut received: UnboundedReceiver<Event>) -> io::Result<()> {
        let mut events = Vec::new();
        while received.recv_many(&mut events, usize::MAX).await > 0 {
            events.drain(..).try_for_each(|event| self.handle(event))?;
            if self.node == LEADER {
                self.replicate().await?;
            } else {
                self.report().await?;
            }
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) -> io::Result<()> {
        match event {
            Event::Put(put, committed) => {
                self.waiting.push_back(committed);
                self.pending.0.extend(put);
                self.pending.1[self.node] += 1;
            }
            Event::Synced(batches) => self.synced[self.node] += batches,
            Event::Received(LEADER, message) => {
                self.respond(message.completed);
                self.append(message.payload)?;
            }
            Event::Received(follower, message) => {
                self.synced[follower] += message.completed;
                self.pending.0.extend(message.payload);
                self.pending.1[follower] += message.forwarded;
            }
        }
        Ok(())
    }

    fn append(&self, batch: Vec<u8>) -> io::Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        self.log.send(batch).map_err(io::Error::other)
    }

    fn respond(&mut self, puts: usize) {
        for committed in self.waiting.drain(..puts) {
            // The client may have disconnected.
            let _ = committed.send(());
        }
    }

    /// The leader commits the batches that a majority has synced, and starts the next one.
    async fn replicate(&mut self) -> io::Result<()> {
        let mut synced = self.synced;
        synced.sort_unstable();
        let majority = synced[NODES / 2];
        let batches = majority - std::mem::replace(&mut self.committed, majority);
        let committed: Vec<_> = self.uncommitted.drain(..batches).collect();
        let puts_of = |node: usize| committed.iter().map(|counts| counts[node]).sum();
        let mut batch = Vec::new();
        if self.uncommitted.len() < self.window && !self.pending.0.is_empty() {
            let counts;
            (batch, counts) = std::mem::take(&mut self.pending);
            self.uncommitted.push_back(counts);
        }
        self.append(batch.clone())?;
        for (follower, link) in &mut self.links {
            let message = Message {
                completed: puts_of(*follower),
                forwarded: 0,
                payload: batch.clone(),
            };
            send(link, message).await?;
        }
        self.respond(puts_of(LEADER));
        Ok(())
    }

    /// A follower forwards its puts, and acknowledges the batches that it has synced.
    async fn report(&mut self) -> io::Result<()> {
        let (payload, counts) = std::mem::take(&mut self.pending);
        let message = Message {
            completed: std::mem::take(&mut self.synced[self.node]),
            forwarded: counts[self.node],
            payload,
        };
        let link = self.links.get_mut(&LEADER).expect("a follower has a link");
        send(link, message).await
    }
}
