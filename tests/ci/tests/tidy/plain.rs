//! Keeps the product in plain Rust. The rules rely on the layout that rustfmt gives.

use crate::{check, sources};

/// Maximum number of columns of a comment. rustfmt does not wrap them.
const COLUMNS_MAX: usize = 100;
/// Maximum number of lines of code in a function's body, without blank lines and comments.
const FUNCTION_LINES_MAX: usize = 80;
/// A function may be longer if it is one `match`, and has at most this many lines beside it.
const LINES_BESIDE_MATCH_MAX: usize = 20;

/// The product's sources without their tests.
fn product() -> impl Iterator<Item = (String, String)> {
    // Only a test compiles the generator of the manual's references.
    let is_test = |name: &str| {
        name.split(['/', '.']).any(|part| part == "tests") || name == "tools/src/cli/reference.rs"
    };
    let files = sources().filter(move |(name, _)| !is_test(name));
    files.map(|(name, mut text)| {
        if let Some(end) = text.find("mod tests {") {
            text.truncate(end);
        }
        (name, text)
    })
}

/// Checks each line of the product. The rule gets the text from the start of that line on.
fn forbid(advice: &str, is_wrong: impl Fn(&str) -> bool) {
    forbid_in(|_| true, advice, is_wrong);
}

/// Like `forbid`, for the files whose names pass a test.
fn forbid_in(is_meant: impl Fn(&str) -> bool, advice: &str, is_wrong: impl Fn(&str) -> bool) {
    let mut problems = Vec::new();
    for (name, text) in product().filter(|(name, _)| is_meant(name)) {
        let mut start = 0;
        for (at, line) in text.split_inclusive('\n').enumerate() {
            let rest = text[start..].trim_start_matches(' ');
            if !rest.starts_with("//") && is_wrong(rest) {
                problems.push(format!("{name}:{}: {advice}", at + 1));
            }
            start += line.len();
        }
    }
    check(problems);
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or(text)
}

/// The text behind the tuple with which a text begins. `None` if it begins with anything else.
fn behind_tuple(text: &str) -> Option<&str> {
    let inside = text.strip_prefix('(')?;
    let mut depth = 0;
    let mut has_comma = false;
    for (at, letter) in inside.char_indices() {
        match letter {
            ')' if depth == 0 => return has_comma.then_some(&inside[at + 1..]),
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 0 => has_comma = true,
            _ => {}
        }
    }
    None
}

/// Whether a statement binds or assigns the parts of a literal tuple.
fn unpacks_a_literal_tuple(statement: &str) -> bool {
    let pattern = statement.strip_prefix("let ").unwrap_or(statement);
    let value = behind_tuple(pattern).and_then(|rest| rest.strip_prefix(" ="));
    let end = value.and_then(|value| behind_tuple(value.trim_start()));
    end.is_some_and(|end| end.starts_with(';') || end.trim_start().starts_with("else"))
}

#[test]
fn a_statement_binds_one_value() {
    assert!(unpacks_a_literal_tuple("let (a, b) =\n (f(x, y), z);"));
    assert!(unpacks_a_literal_tuple("(self.a, self.b) = (x, y);"));
    assert!(!unpacks_a_literal_tuple("let (a, b) = (x + y).split();"));
    forbid("give each value a statement", unpacks_a_literal_tuple);
}

/// Clippy has this rule too, but the shells switch its lint off to read clocks.
#[test]
fn a_loop_is_a_for() {
    forbid("write `for` or `if`", |text| {
        let line = first_line(text);
        line.contains(".for_each(") || line.contains(".try_for_each(")
    });
}

/// These functions panic if the kernel refuses a thread.
#[test]
fn a_refused_thread_causes_no_panic() {
    const PANICKING: [&str; 4] = [
        "thread::spawn(",
        "scope.spawn(",
        "runtime::Builder",
        "Runtime::new(",
    ];
    let is_exempt = |name: &str| {
        [
            "testing",
            "/examples/",
            "/planted.rs",
            "base/linux/src/runtime.rs",
        ]
        .iter()
        .any(|part| name.contains(part))
    };

    let mut problems = Vec::new();
    for (name, text) in product().filter(|(name, _)| !is_exempt(name)) {
        for call in PANICKING.iter().filter(|call| text.contains(**call)) {
            problems.push(format!(
                "{name}: {call}: use thread::Builder or linux::runtime"
            ));
        }
    }
    check(problems);
}

/// The text behind the call whose arguments a text begins with.
fn behind_arguments(text: &str) -> &str {
    let mut depth = 0;
    for (at, letter) in text.char_indices() {
        match letter {
            ')' if depth == 0 => return text[at + 1..].trim_start(),
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
    }
    ""
}

/// Whether the first line reads something, and takes a failure for an empty result.
fn drops_a_failed_look(text: &str) -> bool {
    const LOOKS: [&str; 11] = [
        "fs::read(",
        "fs::read_to_string(",
        "fs::read_dir(",
        "look::read(",
        "look::list(",
        "procfs::read(",
        "procfs::link(",
        "procfs::processes(",
        "mounts::of(",
        "Stat::of(",
        "Status::of(",
    ];
    const DROPS: [&str; 3] = [".unwrap_or_default()", ".into_iter()", ".ok()"];
    LOOKS.iter().any(|look| {
        let rest = first_line(text)
            .find(look)
            .map(|at| &text[at + look.len()..]);
        rest.map(behind_arguments)
            .is_some_and(|rest| DROPS.iter().any(|drop| rest.starts_with(drop)))
    })
}

/// This code decides who owns a service, a lock or a volume. `linux::look` has the alternatives.
#[test]
fn a_failed_look_is_no_absence() {
    const OWNERS: [&str; 13] = [
        "server/daemon/src/mounts/keep/",
        "server/daemon/src/mounts/restore/",
        "server/daemon/src/process.rs",
        "server/daemon/src/volumes.rs",
        "server/fuse/src/caller/",
        "server/fuse/src/event_state/last_echo.rs",
        "server/fuse/src/loss_guard/",
        "server/fuse/src/mount_state/",
        "server/fuse/src/outlive/",
        "server/fuse/src/requests/stops.rs",
        "workloads/services/src/programs/",
        "workloads/volumes/src/binds/",
        "workloads/volumes/src/heal/",
    ];
    assert!(drops_a_failed_look("fs::read(file(a))\n .ok()?"));
    assert!(!drops_a_failed_look(
        "look::read(file(a))?.unwrap_or_default()"
    ));

    let is_owner = |name: &str| OWNERS.iter().any(|place| name.starts_with(place));
    let advice = "return the error, or say why it is harmless with `if_known`";
    forbid_in(is_owner, advice, drops_a_failed_look);
}

#[test]
fn each_constant_has_its_own_name() {
    forbid("give each part a constant", |text| {
        let Some((before, declaration)) = first_line(text).split_once("const ") else {
            return false;
        };
        let Some((name, kind)) = declaration.split_once(": ") else {
            return false;
        };
        let is_constant = !before.contains('*') && !name.contains('(');
        is_constant && kind.starts_with('(') && !kind.starts_with("()")
    });
}

#[test]
fn comments_fit_the_line() {
    let mut problems = Vec::new();
    for (name, text) in sources() {
        for (at, line) in text.lines().enumerate() {
            // The row of a table cannot be wrapped.
            let is_prose = line.trim_start().starts_with("//") && !line.ends_with('|');
            if is_prose && line.chars().count() > COLUMNS_MAX {
                problems.push(format!("{name}:{}: wrap the comment", at + 1));
            }
        }
    }
    check(problems);
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

/// The lines inside the block that the first line opens, perhaps after a long signature.
fn inside_block<'a>(lines: &'a [&'a str]) -> &'a [&'a str] {
    let depth = indentation(lines[0]);
    let at_depth = |line: &str| indentation(line) == depth;
    let opens = |line: &&str| at_depth(line) && line.ends_with(['{', ';', '}']);
    let Some(start) = lines.iter().position(opens) else {
        return &[];
    };
    if !lines[start].ends_with('{') {
        return &[];
    }

    let inside = &lines[start + 1..];
    let closes = |line: &&str| at_depth(line) && line.trim_start().starts_with('}');
    &inside[..inside.iter().position(closes).unwrap_or(0)]
}

fn is_one_match(body: &[&str]) -> bool {
    let starts = (0..body.len()).filter(|at| body[*at].contains("match "));
    let longest = starts.map(|at| inside_block(&body[at..]).len()).max();
    longest.is_some_and(|lines| lines + LINES_BESIDE_MATCH_MAX >= body.len())
}

#[test]
fn long_functions_have_named_steps() {
    let is_code = |line: &&str| !line.is_empty() && !line.trim_start().starts_with("//");
    let mut problems = Vec::new();
    let mut seen = 0;
    for (name, text) in product() {
        let lines: Vec<&str> = text.lines().filter(is_code).collect();
        for (at, line) in lines.iter().enumerate() {
            if !line.split_whitespace().any(|word| word == "fn") {
                continue;
            }
            let body = inside_block(&lines[at..]);
            seen += body.len();
            if body.len() > FUNCTION_LINES_MAX && !is_one_match(body) {
                problems.push(format!("{name}: split `{}`", line.trim()));
            }
        }
    }
    assert!(seen > 50_000, "the functions have only {seen} lines");
    check(problems);
}
