//! `pulsar explain CODE`: prints what the manual says about a problem of `pulsar status`.

use failure::{Outcome, bail};
use reports::status::ProblemCode;

/// Rewrites Markdown for a terminal. A link becomes its text, followed by the page's name.
fn plain_text(markdown: &str) -> String {
    let mut text = String::new();
    let mut rest = markdown;
    while let Some((before, after)) = rest.split_once("](")
        && let Some((head, label)) = before.rsplit_once('[')
        && let Some((page, tail)) = after.split_once(')')
    {
        let path = match page.strip_prefix("../") {
            Some(path) => path.to_owned(),
            None => format!("reference/{page}"),
        };
        text += &format!("{head}{label} (see docs/{path})");
        rest = tail;
    }
    text += rest;
    text.replace('`', "'")
}

pub(super) fn run(code: Option<&str>) -> Outcome<u8> {
    // `pulsar status` prints the code in brackets, and people copy those too.
    let wanted = code.map(|code| {
        code.trim_matches(['[', ']'])
            .to_lowercase()
            .replace('-', "_")
    });
    let mut found = Vec::new();
    for code in ProblemCode::ALL {
        let name = code.name();
        if wanted.as_ref().is_none_or(|wanted| wanted == name) {
            let info = code.info();
            let text = format!("{name}: {}\n  to do: {}", info.meaning, info.remedy);
            found.push(plain_text(&text));
        }
    }

    if found.is_empty() {
        let codes = Vec::from_iter(ProblemCode::ALL.iter().map(|code| code.name())).join(", ");
        bail!(
            "no problem has the code {:?}; the codes are {codes}",
            code.unwrap_or_default()
        );
    }

    say!("{}", found.join("\n\n"));
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_become_plain_text() {
        assert_eq!(
            plain_text("Run `a [B]`, and [check](../operate/disks.md) or [ask](settings.md)."),
            "Run 'a [B]', and check (see docs/operate/disks.md) or ask (see \
             docs/reference/settings.md)."
        );
    }
}
