//! The JSON of the problems, the answers and the events. It has each sentence under two keys,
//! because the manual shows both to scripts.

// Window rc.4: its daemons send an older wording under the first key, so the readers here prefer
// the `plain_` key.

use super::events::{self, EventProblem, Kind};
use super::problem::{self, ProblemSubject, Severity};
use super::status;
use cluster::DiskId;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub(super) struct Problem {
    code: String,
    level: Severity,
    what: String,
    action: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    plain_what: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    plain_action: Option<String>,
    #[serde(default, skip_serializing_if = "ProblemSubject::is_empty")]
    subject: ProblemSubject,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    disks: Vec<DiskId>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_recurring: bool,
}

impl From<problem::Problem> for Problem {
    fn from(problem: problem::Problem) -> Self {
        Problem {
            code: problem.code,
            level: problem.level,
            plain_what: Some(problem.what.clone()),
            plain_action: Some(problem.action.clone()),
            what: problem.what,
            action: problem.action,
            subject: problem.subject,
            disks: problem.disks,
            is_recurring: problem.is_recurring,
        }
    }
}

impl From<Problem> for problem::Problem {
    fn from(json: Problem) -> Self {
        let what = json.plain_what.unwrap_or(json.what);
        let action = json.plain_action.unwrap_or(json.action);
        problem::Problem {
            subject: json.subject,
            disks: json.disks,
            is_recurring: json.is_recurring,
            ..problem::Problem::named(json.code, json.level, what, action)
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Answer {
    level: Severity,
    text: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    plain_text: Option<String>,
}

impl From<status::Answer> for Answer {
    fn from(answer: status::Answer) -> Self {
        Answer {
            level: answer.level,
            plain_text: Some(answer.text.clone()),
            text: answer.text,
        }
    }
}

impl From<Answer> for status::Answer {
    fn from(json: Answer) -> Self {
        status::Answer::new(json.level, json.plain_text.unwrap_or(json.text))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Event {
    seq: u64,
    time_ms: u64,
    epoch: u64,
    kind: Kind,
    bad: bool,
    text: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    plain_text: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    service: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mount_point: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    problem: Option<Box<EventProblem>>,
}

impl From<events::Event> for Event {
    fn from(event: events::Event) -> Self {
        Event {
            seq: event.seq,
            time_ms: event.time_ms,
            epoch: event.epoch,
            kind: event.kind,
            bad: event.bad,
            plain_text: Some(event.text.clone()),
            text: event.text,
            service: event.service,
            mount_point: event.mount_point,
            problem: event.problem,
        }
    }
}

impl From<Event> for events::Event {
    fn from(json: Event) -> Self {
        events::Event {
            seq: json.seq,
            time_ms: json.time_ms,
            epoch: json.epoch,
            kind: json.kind,
            bad: json.bad,
            text: json.plain_text.unwrap_or(json.text),
            service: json.service,
            mount_point: json.mount_point,
            problem: json.problem,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn passed_on<T: Serialize + serde::de::DeserializeOwned>(sent: Value) -> Value {
        json!(serde_json::from_value::<T>(sent).unwrap())
    }

    #[test]
    fn both_keys_get_the_plain_sentence() {
        let problem = passed_on::<problem::Problem>(json!({
            "code": "stalled", "level": "bad",
            "what": "old", "plain_what": "plain", "action": "old", "plain_action": "plain",
        }));
        let answer = passed_on::<status::Answer>(json!({
            "level": "ok", "text": "old", "plain_text": "plain",
        }));
        let event = passed_on::<events::Event>(json!({
            "seq": 1, "time_ms": 1, "epoch": 1, "kind": "daemon", "bad": false,
            "text": "old", "plain_text": "plain",
        }));

        for key in ["what", "plain_what", "action", "plain_action"] {
            assert_eq!(problem[key], "plain");
        }
        for key in ["text", "plain_text"] {
            assert_eq!(answer[key], "plain");
            assert_eq!(event[key], "plain");
        }
    }
}
