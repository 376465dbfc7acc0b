//! Chooses the calls for an event, and weaker ones where those would harm a program.
//!
//! A real inode costs the writer its token. So a call gets one only for the inode's own watches, or
//! to leave it its name in the kernel.
//!
//! Invariants:
//! - A weaker event never says that something is gone. So a rename between two watched names raises
//!   both its halves or neither: `IN_MOVED_FROM` alone makes a mirror delete its copy.
//! - An inode's watches end only if its token confirms the removal, which a crash could undo.
//! - No call removes a real directory. The kernel would keep it dead after a restore or a revert.

use super::Refusal;
use super::batch::Batch;
use super::event::{Event, EventPlace, Inode};
use crate::caller::Mask;
use crate::event_state::call::{Call, Entry, Node, Touch};
use fs::FileKind;

type Outcome<T = ()> = Result<T, Refusal>;

impl Touch {
    fn mask(self) -> Mask {
        match self {
            Touch::Modify => Mask::MODIFY,
            Touch::Attrib => Mask::ATTRIB,
            Touch::Close => Mask::CLOSE_WRITE,
        }
    }
}

impl Batch<'_> {
    /// Returns the event's inode if that still exists, and its watchers have got nothing.
    pub(super) async fn raise(&mut self, event: Event) -> Outcome<Option<Inode>> {
        let (Event::Create { inode, .. }
        | Event::Link { inode, .. }
        | Event::Delete { inode, .. }
        | Event::Move { inode, .. }
        | Event::Exchange { inode, .. }
        | Event::Modify { inode, .. }
        | Event::Attrib { inode, .. }
        | Event::Close { inode, .. }) = event;
        self.subject = self.view.node(inode);
        self.has_raised = false;
        self.has_given_up = false;

        match event {
            Event::Create { place, .. } => self.create(&place).await?,
            Event::Link { place, .. } => {
                self.touch_inode(Touch::Attrib, self.subject).await?;
                self.create(&place).await?;
            }
            Event::Delete { place, .. } => self.delete(&place).await?,
            Event::Move {
                from, to, replaced, ..
            } => self.rename(&from, &to, replaced).await?,
            Event::Exchange {
                from, to, other, ..
            } => self.exchange(&from, &to, self.view.node(other)).await?,
            Event::Modify { place, .. } => _ = self.touch(Touch::Modify, place.as_ref()).await?,
            Event::Attrib { place, .. } => _ = self.touch(Touch::Attrib, place.as_ref()).await?,
            Event::Close { place, .. } => self.close(place.as_ref()).await?,
        }

        let is_missed =
            self.has_given_up && !self.has_raised && !self.view.is_removed(self.subject).await;
        Ok(is_missed.then_some(inode))
    }

    fn wants(&self, node: Node, events: Mask) -> bool {
        self.view.is_cached(node) && self.watches.mask(node.number).intersects(events)
    }

    /// The entry of a place, if the kernel has its directory.
    fn entry(&self, place: &EventPlace) -> Option<Entry> {
        let directory = self.view.node(place.directory);
        let is_cached = self.view.is_cached(directory);
        is_cached.then(|| Entry::missing(directory, &place.name))
    }

    fn watched_entry(&self, place: &EventPlace, events: Mask) -> Option<Entry> {
        self.entry(place)
            .filter(|entry| self.wants(entry.directory, events))
    }

    /// Whether an inode has watches that its removal must end.
    async fn ends_watches(&self, node: Node) -> bool {
        self.wants(node, Mask::all()) && self.view.is_removed(node).await
    }

    async fn create(&mut self, place: &EventPlace) -> Outcome {
        if let Some(entry) = self.watched_entry(place, Mask::CREATE) {
            let call = Call::Make(entry, self.subject.stand_in());
            self.perform_or_hint(call).await?;
        }
        Ok(())
    }

    async fn delete(&mut self, place: &EventPlace) -> Outcome {
        let node = self.subject;
        if self.ends_watches(node).await
            && let Some(entry) = self.entry(place)
            && self.remove_watched(&entry, node).await?
        {
            return Ok(());
        }

        self.report_lost_link(node).await?;
        if let Some(entry) = self.watched_entry(place, Mask::DELETE) {
            let call = Call::Remove(entry.with(node.stand_in()));
            self.perform_or_hint(call).await?;
        }
        Ok(())
    }

    /// Removes a name, and ends the watches of its inode.
    async fn remove_watched(&mut self, entry: &Entry, node: Node) -> Outcome<bool> {
        if !node.is_directory() {
            return self.perform(Call::Remove(entry.with(node))).await;
        }
        let removal = Call::Remove(entry.with(node.stand_in()));
        Ok(self.perform(Call::Unlinked(entry.with(node))).await? && self.perform(removal).await?)
    }

    /// Tells an inode's own watches that it has lost a name.
    async fn report_lost_link(&mut self, node: Node) -> Outcome {
        if !(self.ends_watches(node).await && self.remove_watched(&Entry::nowhere(), node).await?) {
            self.touch_inode(Touch::Attrib, node).await?;
        }
        Ok(())
    }

    async fn rename(
        &mut self,
        from: &EventPlace,
        to: &EventPlace,
        replaced: Option<Inode>,
    ) -> Outcome {
        let node = self.subject;
        let replaced = replaced.map(|inode| self.view.node(inode));
        let mut ended = None;
        if let Some(replaced) = replaced
            && !replaced.is_directory()
            && self.ends_watches(replaced).await
        {
            ended = Some(replaced);
        }

        let mut has_moved = false;
        if let Some([source, target]) = self.real_move(from, to).await {
            let call = Call::Rename([source.with(node), target.with(ended)]);
            has_moved = self.perform(call).await?;
        }

        let mut has_replaced = has_moved;
        if !has_moved {
            has_replaced = self.move_stand_in(from, to, ended).await?;
            self.touch_inode(Touch::Attrib, node).await?;
        }

        if let Some(replaced) = replaced
            && !(has_replaced && ended.is_some())
        {
            self.report_lost_link(replaced).await?;
        }
        Ok(())
    }

    async fn exchange(&mut self, from: &EventPlace, to: &EventPlace, other: Node) -> Outcome {
        let node = self.subject;
        let Some((first, second)) = self.entry(from).zip(self.entry(to)) else {
            // The kernel lacks a directory, so watchers see one inode leave, and the other come.
            self.rename(from, to, None).await?;
            self.subject = other;
            return self.rename(to, from, None).await;
        };

        let mut sides = [
            first.with(node.stand_in()),
            second.with(other.second_stand_in()),
        ];
        let mut unmoved = Vec::new();
        for (side, inode) in sides.iter_mut().zip([node, other]) {
            if self.must_move(inode, side).await {
                side.target = Some(inode);
            } else {
                unmoved.push(inode);
            }
        }

        let is_wanted = |side: &Entry| self.wants(side.directory, Mask::MOVE);
        let is_needed = unmoved.len() < sides.len() || sides.iter().any(is_wanted);
        if is_needed && !self.perform_or_hint(Call::Exchange(sides)).await? {
            unmoved = vec![node, other];
        }
        for inode in unmoved {
            self.touch_inode(Touch::Attrib, inode).await?;
        }
        Ok(())
    }

    /// Whether an inode itself must leave its old name in the kernel, and not just a stand-in.
    async fn must_move(&self, node: Node, source: &Entry) -> bool {
        let is_there = self.view.is_cached_at(node, source);
        let is_needed = if node.is_directory() {
            is_there
        } else {
            self.wants(node, Mask::all()) || is_there && self.view.is_open(node)
        };

        // An inode that is back at its old name must keep that.
        let has_left = |truth: Option<Node>| truth != Some(node);
        is_needed && self.view.look_up(source).await.is_ok_and(has_left)
    }

    /// The two names of a rename, if the inode itself must move in the kernel.
    async fn real_move(&mut self, from: &EventPlace, to: &EventPlace) -> Option<[Entry; 2]> {
        let source = self.entry(from).unwrap_or_else(Entry::nowhere);
        if !self.must_move(self.subject, &source).await {
            return None;
        }

        let parent = self.view.node(to.directory);
        if !self.view.is_cached(parent)
            && !self.view.is_number_taken(parent)
            && let Ok(Some(_)) = self.view.attributes(parent).await
        {
            self.connect(parent).await;
        }
        Some([source, self.entry(to)?])
    }

    /// Tells the directories of a rename. Returns whether the call has replaced `ended`.
    async fn move_stand_in(
        &mut self,
        from: &EventPlace,
        to: &EventPlace,
        ended: Option<Node>,
    ) -> Outcome<bool> {
        let source = self.watched_entry(from, Mask::MOVED_FROM);
        let is_source_watched = source.is_some();
        let source = source
            .unwrap_or_else(Entry::nowhere)
            .with(self.subject.stand_in());

        if ended.is_some()
            && let Some(target) = self.entry(to)
        {
            let call = Call::Rename([source.clone(), target.with(ended)]);
            if self.perform(call).await? {
                return Ok(true);
            }
        }

        let target = self.watched_entry(to, Mask::MOVED_TO);
        if is_source_watched || target.is_some() {
            let target = target.unwrap_or_else(Entry::nowhere);
            self.perform_or_hint(Call::Rename([source, target])).await?;
        }
        Ok(false)
    }

    /// Makes a call that changes names, and returns whether it has worked. If one of them must
    /// stay, each gets `IN_ATTRIB` instead, its directory gets `IN_MODIFY`, and `status` notes it.
    async fn perform_or_hint(&mut self, call: Call) -> Outcome<bool> {
        if self.perform(call.clone()).await? {
            return Ok(true);
        }

        let mut entries = call.entries().to_vec();
        entries.retain(|entry| self.wants(entry.directory, Mask::all()));
        if !entries.is_empty() {
            self.view.note_missed_event();
        }
        for entry in entries {
            self.touch_present(Touch::Attrib, &entry).await?;
            self.touch_inode(Touch::Modify, entry.directory).await?;
        }
        Ok(false)
    }

    async fn close(&mut self, place: Option<&EventPlace>) -> Outcome {
        let file = self.subject;
        if file.kind != FileKind::File {
            return Ok(());
        }

        self.forget_ended_program(file);
        if !self.touch(Touch::Close, place).await? {
            self.touch(Touch::Modify, place).await?;
        }
        Ok(())
    }

    fn forget_ended_program(&self, file: Node) {
        let mut tables = self.view.echoes().tables();
        if tables.executed.contains(&file.number) && !self.view.is_open(file) {
            tables.executed.remove(&file.number);
        }
    }

    /// Returns false if a watch that wants the event has not got it.
    async fn touch(&mut self, how: Touch, place: Option<&EventPlace>) -> Outcome<bool> {
        let node = self.subject;
        // `fanotify` opens the file for its reader, which fails for a stand-in or a freed inode.
        let must_be_real = how == Touch::Close && self.watches.gets_descriptors();
        if must_be_real && self.view.is_removed(node).await {
            return Ok(false);
        }
        let Some(entry) = place.and_then(|place| self.watched_entry(place, how.mask())) else {
            return self.touch_inode(how, node).await;
        };

        let is_real = must_be_real
            || self.view.is_cached_at(node, &entry)
            || !node.is_directory() && self.wants(node, how.mask());
        if is_real && self.perform(Call::Touch(how, entry.with(node))).await? {
            return Ok(true);
        }

        // A stand-in would take the name from a running program.
        let may_stand_in = !(must_be_real || is_real && self.view.is_open(node));
        let stand_in = Call::Touch(how, entry.with(node.stand_in()));
        let has_told_directory = may_stand_in && self.perform(stand_in).await?
            || self.touch_present(how, &entry).await?;
        Ok(self.touch_inode(how, node).await? && has_told_directory)
    }

    /// Raises an event for the inode that has a name now.
    async fn touch_present(&mut self, how: Touch, entry: &Entry) -> Outcome<bool> {
        match self.view.look_up(entry).await {
            // The reader of a pipe would notice the `open`.
            Ok(Some(node)) if how != Touch::Close || node.kind == FileKind::File => {
                self.perform(Call::Touch(how, entry.with(node))).await
            }
            _ => Ok(false),
        }
    }

    /// Like `touch`, for an inode's own watches.
    async fn touch_inode(&mut self, how: Touch, node: Node) -> Outcome<bool> {
        if !self.wants(node, how.mask()) {
            return Ok(true);
        }
        self.perform(Call::TouchInode(how, node)).await
    }
}
