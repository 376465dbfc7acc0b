//! The keys of `page.json` and of `charts.json`. Any other key stays private.

use reports::public::keys::{EVENT, STATUS};
use reports::public::{Nested, PublicKeys};

/// The page. Its `quotas` and `owners` are empty without the setting `public_quotas`.
pub(super) const PAGE: PublicKeys = PublicKeys::plain("").with(&[
    Nested("status", &STATUS),
    Nested("events", &EVENT),
    Nested("rates", &RATES),
    Nested("tasks", &TASK),
    Nested("mounts", &MOUNT),
    Nested("quota_counts", &QUOTA_COUNT),
    Nested("quotas", &QUOTAS),
    Nested("owners", &OWNERS),
]);

/// The charts. The `item` of a past problem can be a path.
pub(super) const CHARTS: PublicKeys = PublicKeys::plain("now_s").with(&[
    Nested("hour day", &LOAD),
    Nested("space", &SPACE),
    Nested("problems", &SPAN),
]);

const RATES: PublicKeys = PublicKeys::plain("schema_version node seconds")
    .with(&[Nested("work", &WORK), Nested("waits", &WAIT)]);

const WORK: PublicKeys = PublicKeys::plain("layer name per_s bytes_per_s median_ms p99_ms at_once");

const WAIT: PublicKeys = PublicKeys::plain("node held_by per_s");

const TASK: PublicKeys =
    PublicKeys::plain("schema_version task state done total found repaired lines");

const MOUNT: PublicKeys = PublicKeys::plain("node fs dir");

const QUOTA_COUNT: PublicKeys = PublicKeys::plain("fs limited almost_full full");

const QUOTAS: PublicKeys = PublicKeys::plain("").with(&[Nested("*", &QUOTA)]);

const QUOTA: PublicKeys = PublicKeys::plain("path used_bytes limit_bytes files limit_files")
    .with(&[Nested("subject", &ACCOUNT)]);

const ACCOUNT: PublicKeys = PublicKeys::plain("directory user group");

const OWNERS: PublicKeys = PublicKeys::plain("").with(&[Nested("users groups", &NAMES)]);

const NAMES: PublicKeys = PublicKeys::plain("*");

const LOAD: PublicKeys =
    PublicKeys::plain("read_bytes_s written_bytes_s fsync_median_us fsync_p99_us");

const SPACE: PublicKeys = PublicKeys::plain("name growth_bytes_per_day lines");

const SPAN: PublicKeys =
    PublicKeys::plain("began_s ended_s").with(&[Nested("problem", &PAST_PROBLEM)]);

const PAST_PROBLEM: PublicKeys =
    PublicKeys::plain("code level").with(&[Nested("subject", &PAST_SUBJECT)]);

const PAST_SUBJECT: PublicKeys = PublicKeys::plain("nodes disk fs service");
