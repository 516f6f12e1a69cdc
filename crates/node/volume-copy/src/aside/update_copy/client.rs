//! A command's side of copying a place within its node.

use std::io;
use std::os::unix::net::UnixStream;

use crate::client::Conversation;
use crate::exclusions::Exclusions;
use crate::protocol::{DataLocation, Message};

/// A copy that a node is making. Unless [`UpdateCopy::commit`] has succeeded, the node erases it when this is dropped,
/// or when the connection breaks.
pub struct UpdateCopy {
    conversation: Conversation,
}

impl UpdateCopy {
    /// Has the node copy `place` while its pods run, as a part of the saved data called `update`.
    pub fn begin(
        stream: UnixStream,
        place: DataLocation,
        excluded: Exclusions,
        update: String,
    ) -> io::Result<UpdateCopy> {
        let conversation = Conversation::begin(stream, &Message::CopyForUpdate { place, excluded, update })?;
        conversation.receive_end()?;
        Ok(UpdateCopy { conversation })
    }

    /// Copies the changes so far, while the pods run.
    pub fn catch_up(&self) -> io::Result<()> {
        self.ask(&Message::CatchUp)
    }

    /// Copies the last changes, once the pods have stopped.
    pub fn finish(&self) -> io::Result<()> {
        self.ask(&Message::Capture { copies: true })
    }

    /// Puts the finished copy into the node's trash.
    pub fn commit(&self) -> io::Result<()> {
        self.ask(&Message::Commit)
    }

    /// Has the node erase the unfinished copy, and waits for that.
    pub fn discard(&self) -> io::Result<()> {
        self.ask(&Message::Release)
    }

    fn ask(&self, request: &Message) -> io::Result<()> {
        self.conversation.send(request)?;
        self.conversation.receive_end().map(drop)
    }
}
