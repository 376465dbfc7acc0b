//! The attributes that echoes get for a directory.
//!
//! The kernel asks for them in each call. The true ones would take the token from the writer each
//! time, so an echo gets the newest that the kernel has had. But its reply can make the kernel
//! drop the reply to a program, which would then pass a check against an old mode.
//!
//! Invariants:
//! - An echo gets no older attributes than a program has got before.
//! - A program has a [`Doubt`] while an echo may leave older attributes than its own in the kernel.

use fs::Attributes;

pub(crate) fn have_same_rights(a: &Attributes, b: &Attributes) -> bool {
    (a.generation, a.mode, a.uid, a.gid) == (b.generation, b.mode, b.uid, b.gid)
}

/// A directory in which an echo has run.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    /// `None` if the next echo must read the attributes under the token.
    newest: Option<Attributes>,
    /// The oldest attributes that an echo may have left in the kernel.
    oldest: Option<Attributes>,
    /// The number of calls of `note`.
    pub(crate) notes: u64,
    /// The number of replies to echoes.
    echoes: u64,
    /// A probe has failed, so nothing could correct old attributes.
    needs_token: bool,
}

/// A program's reason to wait for a probe.
#[derive(Debug)]
pub(crate) struct Doubt {
    pub(crate) oldest: Attributes,
    echoes: u64,
}

impl Directory {
    pub(crate) fn can_recall(&self) -> bool {
        self.newest.is_some() && !self.needs_token
    }

    /// The attributes for an echo, if it needs no token.
    pub(crate) fn recall(&mut self) -> Option<Attributes> {
        let newest = self.newest.filter(|_| self.can_recall())?;
        self.echo(newest);
        Some(newest)
    }

    /// Records a reply to an echo. No program may have got newer attributes.
    pub(crate) fn echo(&mut self, attributes: Attributes) {
        self.newest = Some(attributes);
        self.oldest.get_or_insert(attributes);
        self.echoes += 1;
    }

    /// Records true attributes that the kernel is about to get. Replies can cross, so only the
    /// token decides between different rights.
    pub(crate) fn note(&mut self, sent: &Attributes) {
        self.notes += 1;
        let is_successor = self
            .newest
            .is_some_and(|old| have_same_rights(&old, sent) && old.ctime <= sent.ctime);
        self.newest = is_successor.then_some(*sent);
    }

    /// Like `note`, for a program that relies on the kernel's cache afterwards.
    pub(crate) fn doubt(&mut self, sent: &Attributes) -> Option<Doubt> {
        self.note(sent);
        let oldest = self.oldest.filter(|oldest| oldest != sent)?;
        Some(Doubt {
            oldest,
            echoes: self.echoes,
        })
    }

    /// Records the end of the probe for a doubt.
    pub(crate) fn settle(&mut self, doubt: &Doubt, sent: &Attributes, has_probed: bool) {
        self.needs_token |= !has_probed;
        self.oldest = (self.echoes != doubt.echoes).then_some(*sent);
    }
}
