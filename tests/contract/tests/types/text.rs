//! The facts about types that become JSON or TOML: one for each key, and one for each word of an
//! enum.
//!
//! No fact shows an order or the width of a number. So a new key or word removes no fact.

use crate::renames::{owner_of_keys, recorded_crate};
use crate::shape::{Body, Definition, Field, Options, Shape, TypeId, Variant};
use crate::source::Source;
use std::collections::BTreeSet;

/// The facts about these roots, and about all types that they contain.
pub(crate) fn facts(source: &Source, roots: &[&str]) -> Vec<String> {
    let mut reached = BTreeSet::new();
    for root in roots {
        source.reach(&source.root(root), &mut reached);
    }
    reached
        .iter()
        .flat_map(|id| facts_of_type(source, id))
        .collect()
}

fn facts_of_type(source: &Source, id: &TypeId) -> Vec<String> {
    let definition = source.definition(id, &[]);
    let owner = format!(
        "{} {}",
        recorded_crate(&id.module[0]),
        owner_of_keys(&definition.name)
    );
    let options = &definition.options;
    match &definition.body {
        Body::Converted(other) => vec![format!("{owner}: {}", value(other))],
        Body::Struct(fields) if options.has("transparent") => {
            vec![format!("{owner}: {}", value(&fields[0].shape))]
        }
        Body::Struct(fields) => {
            assert!(!options.has("tag"), "teach this test the tag of {owner}");
            facts_of_fields(
                &owner,
                fields,
                options.get("rename_all"),
                options.has("default"),
            )
        }
        Body::Enum(variants) => {
            let of_variant = |variant| facts_of_variant(&owner, &definition, variant);
            variants.iter().flat_map(of_variant).collect()
        }
    }
}

fn facts_of_variant(owner: &str, definition: &Definition, variant: &Variant) -> Vec<String> {
    let word = match variant.options.get("rename") {
        Some(word) => word.to_owned(),
        None => in_style(&variant.name, definition.options.get("rename_all")),
    };
    let is_untagged = variant.options.has("untagged") || definition.options.has("untagged");
    let owner = match definition.options.get("tag") {
        _ if is_untagged => format!("{owner} without a word"),
        Some(tag) => format!("{owner} {tag}={word:?}"),
        None => format!("{owner} {word:?}"),
    };

    let style = variant.options.get("rename_all");
    let mut facts = facts_of_fields(&owner, &variant.fields, style, false);
    if variant.options.has("other") {
        facts.push(format!("{owner} stands for unknown words"));
    }
    if let Some(alias) = variant.options.get("alias") {
        facts.push(format!("{owner} is also read as {alias:?}"));
    }
    facts
}

fn facts_of_fields(
    owner: &str,
    fields: &[Field],
    style: Option<&str>,
    has_default: bool,
) -> Vec<String> {
    let shapes = Vec::from_iter(fields.iter().map(|field| field.shape.clone()));
    match fields {
        [] => return vec![owner.to_owned()],
        [
            Field {
                name: None, shape, ..
            },
        ] => return vec![format!("{owner}: {}", value(shape))],
        [Field { name: None, .. }, ..] => {
            return vec![format!("{owner}: {}", value(&Shape::Tuple(shapes)))];
        }
        _ => {}
    }

    let mut facts = Vec::new();
    for Field {
        name,
        shape,
        options,
    } in fields
    {
        let value = value(shape);
        if options.has("flatten") {
            facts.push(format!("{owner} has the keys of {value}"));
            continue;
        }

        let key = match options.get("rename") {
            Some(key) => format!("{owner}.{key}"),
            None => format!("{owner}.{}", in_style(name.as_ref().unwrap(), style)),
        };
        facts.push(format!("{key}: {value}{}", omission(options)));
        if has_default || options.has("default") {
            facts.push(format!("{key} has a default"));
            // Users write the settings, and TOML has no null. So a setting whose default has become
            // "not set" still takes all that it has taken.
            if owner == "daemon Settings"
                && omission(options).is_empty()
                && let Some(given) = value.strip_suffix(" or null")
            {
                facts.push(format!("{key}: {given}"));
            }
        }
        if let Some(alias) = options.get("alias") {
            facts.push(format!("{key} is also read as {alias:?}"));
        }
    }
    facts
}

fn omission(options: &Options) -> &'static str {
    if options.has("skip_serializing") {
        ", never written"
    } else if options.has("skip_serializing_if") {
        ", not always written"
    } else {
        ""
    }
}

/// Applies the option `rename_all`.
fn in_style(name: &str, style: Option<&str>) -> String {
    let Some(style) = style else {
        return name.to_owned();
    };
    assert_eq!(style, "snake_case", "teach this test the style");

    let mut word = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !word.is_empty() {
            word.push('_');
        }
        word.push(letter.to_ascii_lowercase());
    }
    word
}

/// Describes a value in the terms of JSON.
fn value(shape: &Shape) -> String {
    let parts = Vec::from_iter(shape.parts().iter().map(value));
    let list = parts.join(", ");
    match shape {
        Shape::Other(name, _) if is_integer(name) => "integer".to_owned(),
        Shape::Other(name, _) if name == "f32" || name == "f64" => "number".to_owned(),
        Shape::Other(name, _) if name == "String" => "string".to_owned(),
        Shape::Other(name, _) if name == "Option" => format!("{list} or null"),
        Shape::Other(name, _) if name == "Vec" => format!("[{list}, …]"),
        Shape::Other(name, _) if name == "Map" => format!("{{{}, …}}", parts.join(": ")),
        Shape::Own(_, name, _) | Shape::Other(name, _) if parts.is_empty() => name.clone(),
        Shape::Own(_, name, _) | Shape::Other(name, _) => format!("{name}<{list}>"),
        Shape::Tuple(_) if parts.is_empty() => "null".to_owned(),
        Shape::Tuple(_) => format!("[{list}]"),
        Shape::Array(_, length) => format!("[{list}; {length}]"),
    }
}

fn is_integer(name: &str) -> bool {
    let width = name.strip_prefix(['u', 'i']);
    matches!(width, Some("8" | "16" | "32" | "64" | "128" | "size"))
}
