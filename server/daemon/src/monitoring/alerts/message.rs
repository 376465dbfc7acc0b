//! Writes the text of an alert, and its forms for mail and for webhooks. Pure.
//!
//! Invariant: a name stays text. It can begin no header and no line of its own, and means nothing
//! to JSON. In a chat, it mentions nobody and hides no link.

use super::book::Told;
use super::due::Alert;
use super::stories::{Story, stories_of};
use reports::preview::show_time;
use reports::problem::{Problem, ProblemCode, Severity};
use reports::public;
use std::collections::BTreeSet;

/// A message describes at most this many problems of each group.
const PROBLEMS_MAX: usize = 10;
const HEADLINE_LETTERS_MAX: usize = 100;
/// The title also has the name of the cluster, and the number of further problems.
const TITLE_LETTERS_MAX: usize = 200;
/// Discord refuses a text above 2000 letters. Slack and ntfy take more.
const WEBHOOK_BYTES_MAX: usize = 2000;
/// The end of a text that a webhook gets only in part.
const CUT: &str = "...\n\n'pulsar status' shows the rest.\n";
/// The length of each line if a text is too long for a webhook.
const BRIEF_LETTERS_MAX: usize = 150;
/// These words call a whole channel, even directly behind another word.
const CROWDS: [&str; 4] = ["everyone", "here", "channel", "all"];
/// It keeps a chat from reading two signs as one, and people do not see it.
const ZERO_WIDTH_SPACE: char = '\u{200b}';
const MAIL_COLUMNS: usize = 76;
/// A line of a mail may have 998 bytes, and a letter takes up to four.
const WORD_LETTERS_MAX: usize = 200;

/// The origin of a message.
pub(super) struct Origin<'a> {
    pub cluster: &'a str,
    pub node: &'a str,
}

/// A message, before it takes the form of its destination.
#[derive(Debug)]
pub(super) struct Message {
    title: String,
    body: String,
    /// Whether it reports that programs cannot work.
    pub is_urgent: bool,
}

fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Cuts a text at a number of letters.
fn shortened(text: &str, letters_max: usize) -> String {
    match text.char_indices().nth(letters_max) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.into(),
    }
}

impl Message {
    pub(super) fn of(alert: &Alert, origin: &Origin, with_names: bool) -> Message {
        let mut headline = None;
        let mut count = 0_usize;
        let mut paragraphs = Vec::new();
        for (label, prefix, words) in [
            ("PROBLEM", "", &alert.began),
            ("STILL A PROBLEM", "still: ", &alert.repeated),
            ("RESOLVED", "resolved: ", &alert.ended),
        ] {
            let stories = stories_of(words);
            count += stories.iter().map(|one| 1 + one.alike.len()).sum::<usize>();
            for story in stories.iter().take(PROBLEMS_MAX) {
                headline
                    .get_or_insert_with(|| format!("{prefix}{}", what_of(story.first, with_names)));
                paragraphs.push(paragraph(label, story, with_names));
            }
            paragraphs.extend(rest_of(stories.len()));
        }

        if !alert.open.is_empty() {
            paragraphs.push(also_open(&alert.open, with_names));
        }

        let headline = headline.unwrap_or_default();
        let first_clause = headline.split("; ").next().unwrap_or_default();
        let mut headline = shortened(first_clause, HEADLINE_LETTERS_MAX);
        if let more @ 1.. = count.saturating_sub(1) {
            headline += &format!(" (and {more} more)");
        }
        // One problem may only have given way to a worse one, and a phone shows just the title.
        let has_only_ends = alert.began.is_empty() && alert.repeated.is_empty();
        if has_only_ends && !alert.open.is_empty() {
            headline += &format!("; {} still open", alert.open.len());
        }
        let mut current = alert.began.iter().chain(&alert.repeated);
        let is_urgent = current.any(|word| word.problem.level >= Severity::Bad);
        Message::new(origin, &headline, &paragraphs.join("\n\n"), is_urgent)
    }

    pub(super) fn test(origin: &Origin) -> Message {
        let headline = format!("test from node {}", origin.node);
        let text = "This is a test. An administrator has run 'pulsar alert test'.";
        Message::new(origin, &headline, text, false)
    }

    fn new(origin: &Origin, headline: &str, text: &str, is_urgent: bool) -> Message {
        let Origin { cluster, node } = origin;
        Message {
            title: one_line(&format!("[Pulsar {cluster}] {headline}")),
            body: format!(
                "{text}\n\nSent by node {node} of cluster {cluster}. Run 'pulsar status' for more.\n"
            ),
            is_urgent,
        }
    }

    /// The title for a header, in which only ASCII is safe.
    pub(super) fn header_title(&self) -> String {
        let ascii = self.title.replace(|c: char| !c.is_ascii(), "?");
        // Mail programs and ntfy would decode what follows this sign.
        shortened(&ascii.replace("=?", "= ?"), TITLE_LETTERS_MAX)
    }

    /// The body for a webhook that takes plain text.
    pub(super) fn plain(&self) -> String {
        self.fitted(str::to_owned)
    }

    /// The body for Slack and its relatives. Some of them refuse any further key.
    pub(super) fn json(&self) -> String {
        let title = shortened(&self.title, TITLE_LETTERS_MAX);
        let text = self.fitted(|body| for_chat(&format!("{title}\n\n{body}")));
        serde_json::json!({ "text": text }).to_string()
    }

    /// Gives the body its `form` within the limit of a webhook. The details go first, so that the
    /// text names as many problems as it can.
    fn fitted(&self, form: impl Fn(&str) -> String) -> String {
        let whole = form(&self.body);
        if whole.len() <= WEBHOOK_BYTES_MAX {
            return whole;
        }

        let mut brief = String::new();
        for paragraph in self.body.split("\n\n") {
            let head = paragraph.lines().next().unwrap_or_default();
            if head.ends_with(']') {
                brief += &format!("{}\n", brief_line(head));
            }
        }
        // The first paragraph is the worst one, and keeps its remedy if there is space.
        let first = self.body.split("\n\n").next().unwrap_or_default();
        let others = brief.split_once('\n').map_or("", |(_, others)| others);
        let with_remedy = form(&format!("{first}\n\n{others}")) + CUT;
        if with_remedy.len() <= WEBHOOK_BYTES_MAX {
            return with_remedy;
        }

        let mut text = form(&brief);
        while text.len() + CUT.len() > WEBHOOK_BYTES_MAX {
            text.pop();
        }
        text + CUT
    }

    /// The mail with its headers. `sendmail` adds the sender and the date.
    pub(super) fn mail(&self, recipient: &str) -> String {
        let mut mail = format!(
            "To: {recipient}\nSubject: {}\nAuto-Submitted: auto-generated\nMIME-Version: 1.0\n\
             Content-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\n",
            self.header_title()
        );
        for line in self.body.lines() {
            mail += &wrapped(line);
        }
        mail
    }
}

/// Shortens the first line of a paragraph, and keeps its code.
fn brief_line(head: &str) -> String {
    let (what, code) = head.rsplit_once(" [").unwrap_or((head, "]"));
    format!("{} [{code}", shortened(what, BRIEF_LETTERS_MAX))
}

/// Makes a text mean nothing to a chat. An `@` within a word stays, so that people can copy a
/// command with `FS@SNAPSHOT`.
fn for_chat(text: &str) -> String {
    let mut safe = String::new();
    for (at, letter) in text.char_indices() {
        match letter {
            '&' => safe += "&amp;",
            '<' => safe += "&lt;",
            '>' => safe += "&gt;",
            _ => safe.push(letter),
        }

        let rest = &text[at + letter.len_utf8()..];
        let calls_crowd = || {
            let word = String::from_iter(rest.chars().take_while(char::is_ascii_alphabetic));
            CROWDS
                .iter()
                .any(|crowd| word.to_ascii_lowercase().starts_with(crowd))
        };
        let is_in_word = text[..at].ends_with(|before: char| before.is_ascii_alphanumeric());
        let is_mention = letter == '@' && (!is_in_word || calls_crowd());
        if is_mention || letter == ']' && rest.starts_with('(') {
            safe.push(ZERO_WIDTH_SPACE);
        }
    }
    safe
}

/// A problem as its destination may see it.
fn shown(word: &Told, with_names: bool) -> Problem {
    if with_names {
        word.problem.clone()
    } else {
        public::problem(&word.problem)
    }
}

fn what_of(word: &Told, with_names: bool) -> String {
    let problem = shown(word, with_names);
    let mut what = problem.what.clone();
    // Only the subject has the owner of a quota. A volume is in the sentence, and its name has
    // none of the marks of a user, a group or a path.
    if let Some(owner) = problem.subject.item.as_ref()
        && problem.is(ProblemCode::QuotaFull)
        && owner.contains([':', '/'])
    {
        what += &format!(": {owner}");
    }
    one_line(&what)
}

fn paragraph(label: &str, story: &Story, with_names: bool) -> String {
    let word = story.first;
    let code = word.problem.code_name();
    let what = what_of(word, with_names);
    let mut lines = vec![format!("{label}: {what} [{code}]")];

    if !story.effects.is_empty() {
        let codes = story.effects.iter().map(|one| one.problem.code_name());
        let codes = Vec::from_iter(BTreeSet::from_iter(codes));
        lines.push(format!("This includes {}.", codes.join(" and ")));
    }

    let alike = story.alike.iter().map(|one| what_of(one, with_names));
    let different = alike.filter(|other| *other != what);
    let named = BTreeSet::from_iter(different.take(PROBLEMS_MAX));
    lines.extend(named.iter().map(|other| format!("Likewise: {other}")));
    if let unnamed @ 1.. = story.alike.len() - named.len() {
        lines.push(format!("The same holds for {unnamed} more."));
    }

    let mut began = format!("It began at {}.", show_time(word.began_s));
    if word.is_flapping() && !word.has_ended {
        began += " It keeps coming back, so its end is reported after an hour at the earliest.";
    }
    lines.push(began);
    if !word.has_ended {
        let action = shown(word, with_names).action;
        lines.push(format!("To do: {}", one_line(&action)));
    }
    lines.join("\n")
}

fn also_open(words: &[Told], with_names: bool) -> String {
    let stories = stories_of(words);
    let mut lines = vec!["Also open:".to_owned()];
    for Story { first, alike, .. } in stories.iter().take(PROBLEMS_MAX) {
        let mut what = what_of(first, with_names);
        if !alike.is_empty() {
            what += &format!(" (and {} more)", alike.len());
        }
        lines.push(format!("- {what} [{}]", first.problem.code_name()));
    }
    lines.extend(rest_of(stories.len()));
    lines.join("\n")
}

fn rest_of(count: usize) -> Option<String> {
    let rest = count.saturating_sub(PROBLEMS_MAX);
    (rest > 0).then(|| format!("... and {rest} more."))
}

/// Breaks a line at spaces, and indents its further parts.
fn wrapped(line: &str) -> String {
    let mut text = String::new();
    let mut column = 0;
    for word in line.split(' ') {
        let word = shortened(word, WORD_LETTERS_MAX);
        let width = word.chars().count();
        if column > 0 && column + 1 + width > MAIL_COLUMNS {
            text += "\n  ";
            column = 2;
        } else if column > 0 {
            text.push(' ');
            column += 1;
        }
        text += &word;
        column += width;
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Origin = Origin {
        cluster: "c",
        node: "n1",
    };

    fn word(what: &str) -> Told {
        Told {
            destination: "a".into(),
            problem: Problem::new(ProblemCode::MountDead, what, what),
            began_s: 0,
            told_s: 0,
            has_ended: false,
            returns: 0,
        }
    }

    fn message(what: &str, count: usize) -> Message {
        let alert = Alert {
            began: vec![word(what); count],
            ..Alert::default()
        };
        Message::of(&alert, &ORIGIN, false)
    }

    #[test]
    fn a_title_hides_no_open_problem() {
        let alert = Alert {
            ended: vec![word("it is slow")],
            open: vec![word("it is dead")],
            ..Alert::default()
        };
        let title = Message::of(&alert, &ORIGIN, false).header_title();
        assert_eq!(title, "[Pulsar c] resolved: it is slow; 1 still open");
    }

    #[test]
    fn names_stay_text() {
        let message = message("a\r\nBcc: b\n.\n\"ä\" <!channel> =?x?", 1);
        let mail = message.mail("root");
        let (headers, _) = mail.split_once("\n\n").unwrap();
        assert!(headers.is_ascii() && !headers.contains("=?"), "{headers}");
        assert!(!mail.contains("\nBcc") && !mail.contains('\r'), "{mail}");

        let json: serde_json::Value = serde_json::from_str(&message.json()).unwrap();
        let text = json["text"].as_str().unwrap();
        assert!(text.contains("\"ä\" &lt;!channel&gt;"), "{text}");
    }

    fn chat_text(message: &Message) -> String {
        let json: serde_json::Value = serde_json::from_str(&message.json()).unwrap();
        json["text"].as_str().unwrap().into()
    }

    #[test]
    fn a_name_mentions_nobody() {
        let text = chat_text(&message("/@anna/x@everyone/[a](b) dev@monday", 1));
        for sign in ["@anna", "@everyone", "]("] {
            assert!(!text.contains(sign), "{text}");
        }
        assert!(text.contains("dev@monday"), "{text}");
    }

    #[test]
    fn each_text_fits_discord() {
        for letter in ["a", "&", "@", "😀"] {
            for (length, count) in [(50, 1), (700, 1), (60, 10), (200, 10), (5000, 500)] {
                let text = chat_text(&message(&letter.repeat(length), count));
                assert!(text.encode_utf16().count() <= 2000, "{text}");
            }
        }
        let text = chat_text(&message(&"a".repeat(120), 10));
        assert_eq!(text.matches("[mount_dead]").count(), 10, "{text}");
    }

    #[test]
    fn one_cause_is_told_once() {
        let of_dev = |code| Told {
            problem: Problem::new(code, "what", "action").of_fs("dev"),
            ..word("")
        };
        let mut began = vec![of_dev(ProblemCode::SnapshotsPaused); 5];
        began.extend([ProblemCode::FsFull, ProblemCode::FsFilling].map(of_dev));
        began.extend(vec![of_dev(ProblemCode::QuotaFull); 100]);
        let alert = Alert {
            began,
            ..Alert::default()
        };

        let text = Message::of(&alert, &ORIGIN, false).plain();
        assert_eq!(text.matches("PROBLEM").count(), 2, "{text}");
        assert!(text.contains("[fs_full]\nThis includes fs_filling and snapshots_paused."));
        assert!(text.contains("holds for 99 more"), "{text}");
    }

    #[test]
    fn long_messages_are_bounded() {
        let message = message(&"€".repeat(5000), 500);
        assert!(message.plain().len() < 4096);
        assert!(message.header_title().ends_with("(and 499 more)"));
        assert!(message.mail("root").lines().all(|line| line.len() < 998));
    }
}
