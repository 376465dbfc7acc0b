//! The questions between the nodes about alerts, and their answers.
//!
//! An exchange brings the books together, and tells the asking node whether it may send.

use super::book::{AlertBook, problem_key};
use super::due::Elsewhere;
use super::{Alerts, delivery};
use cluster::NodeId;
use reports::alerts::TestDelivery;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long an exchange waits for the other nodes. A node that is missed can cause a duplicate.
const EXCHANGE_TIME_MAX: Duration = Duration::from_secs(3);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum AlertQuestion {
    /// Take this book, if there is one, and return [`AlertNews`].
    Exchange {
        digest: String,
        book: Option<AlertBook>,
    },
    /// Send a test to each destination, and return the results.
    Test,
}

/// A node's part in an exchange.
#[derive(Serialize, Deserialize)]
struct AlertNews {
    /// Its book, if that differs from the asking node's.
    book: Option<AlertBook>,
    /// The keys of the problems that it suspects.
    suspected: BTreeSet<String>,
    /// The ids of the destinations that it has claimed.
    claimed: BTreeSet<String>,
    /// The seconds until each ping is due, by the id of its destination.
    next_pings_s: BTreeMap<String, u64>,
}

/// What the other nodes have said in an exchange.
#[derive(Default)]
pub(super) struct Heard {
    pub elsewhere: Elsewhere,
    pub claimed: BTreeSet<String>,
}

impl Alerts {
    /// Begins to answer the other nodes.
    pub(super) fn listen(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.node.base.answer_for_alerts(Arc::new(move |question| {
            let alerts = weak.upgrade();
            Box::pin(async move { alerts?.answer(question).await })
        }));
    }

    async fn answer(self: Arc<Self>, question: Value) -> Option<Value> {
        match serde_json::from_value(question).ok()? {
            AlertQuestion::Test => Some(json!(self.test_here().await)),
            AlertQuestion::Exchange { digest, book } => {
                if let Some(book) = book {
                    self.change_book(|own| own.merge(book));
                }
                Some(json!(self.news_for(&digest)))
            }
        }
    }

    fn news_for(&self, digest: &str) -> AlertNews {
        let suspected = self.watch.borrow().suspected().map(problem_key).collect();
        let mut claimed = BTreeSet::new();
        let mut next_pings_s = BTreeMap::new();
        // The claims come before the book, because a sender records its alert before it lets go.
        for (id, line) in self.lines.lock().iter() {
            if line.is_claimed {
                claimed.insert(id.clone());
            }
            if let Some(next) = line.next_ping {
                let left = next.saturating_duration_since(Instant::now());
                next_pings_s.insert(id.clone(), left.as_secs());
            }
        }

        let book = self.book.lock();
        AlertNews {
            book: (book.digest() != digest).then(|| book.clone()),
            suspected,
            claimed,
            next_pings_s,
        }
    }

    async fn ask_others(&self, question: &AlertQuestion, limit: Duration) -> Vec<(NodeId, Value)> {
        let config = self.node.config();
        let me = self.node.cluster().local();
        let mut others = Vec::from_iter(config.up());
        others.retain(|node| *node != me);
        let asking = self
            .node
            .base
            .ask_about_alerts(&others, json!(question), limit);
        asking.await.into_iter().collect()
    }

    /// Fetches what the other nodes know.
    pub(super) async fn fetch(&self) -> Heard {
        self.exchange(None).await
    }

    /// Also gives them this node's book.
    pub(super) async fn share(&self) -> Heard {
        let book = self.book.lock().clone();
        self.exchange(Some(book)).await
    }

    async fn exchange(&self, book: Option<AlertBook>) -> Heard {
        let digest = self.book.lock().digest();
        let question = AlertQuestion::Exchange { digest, book };
        let mut heard = Heard::default();
        let mut answered = vec![self.node.cluster().local()];
        for (node, reply) in self.ask_others(&question, EXCHANGE_TIME_MAX).await {
            let Ok(news) = serde_json::from_value::<AlertNews>(reply) else {
                continue;
            };
            if let Some(book) = news.book {
                self.change_book(|own| own.merge(book));
            }
            for (id, left_s) in news.next_pings_s {
                self.postpone_ping(&id, Duration::from_secs(left_s));
            }
            answered.push(node);
            heard.elsewhere.suspected.extend(news.suspected);
            heard.claimed.extend(news.claimed);
        }

        for (id, node) in &self.node.config().nodes {
            if !answered.contains(id) {
                heard.elsewhere.silent.insert(node.name.clone());
            }
        }
        heard
    }

    /// Lets the other nodes send a test. Omits those that give no answer.
    pub(super) async fn test_elsewhere(&self) -> Vec<TestDelivery> {
        let limit = delivery::DELIVERY_TIME_MAX + EXCHANGE_TIME_MAX;
        let mut all = Vec::new();
        for (_, reply) in self.ask_others(&AlertQuestion::Test, limit).await {
            all.extend(serde_json::from_value::<Vec<TestDelivery>>(reply).unwrap_or_default());
        }
        all
    }
}
