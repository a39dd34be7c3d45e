//! Response streams that are fed by a background task.

use std::pin::Pin;

use futures::Stream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The response stream of a streaming call.
pub(super) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
/// The sending half of a response stream.
pub(super) type Sender<T> = mpsc::Sender<Result<T, Status>>;

/// Converts a channel receiver to a response stream.
pub(super) fn from_receiver<T: Send + 'static>(
    queue: mpsc::Receiver<Result<T, Status>>,
) -> ResponseStream<T> {
    Box::pin(ReceiverStream::new(queue))
}

/// Spawns a task and streams its responses, buffering one at a time. An error from the task ends the stream.
pub(super) fn spawn_stream<T, F>(task: impl FnOnce(Sender<T>) -> F) -> ResponseStream<T>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, queue) = mpsc::channel(1);
    let task = task(sender.clone());
    tokio::spawn(async move {
        if let Err(status) = task.await {
            // The client may have disconnected.
            let _ = sender.send(Err(status)).await;
        }
    });
    from_receiver(queue)
}
