//! The facts about types that `postcard` encodes: one for each struct, and one for each variant.
//!
//! A fact has all fields in their order, and the bytes of a sample. So each change of a struct or a
//! variant removes its fact, and only a variant at the end of an enum removes none.

use crate::shape::{Body, Field, Shape, TypeId};
use crate::source::Source;
use std::collections::BTreeSet;

/// The facts about these roots, and about all types that they contain.
pub(crate) fn facts(source: &Source, roots: &[&str]) -> Vec<String> {
    let mut facts = Vec::new();
    let mut reached = BTreeSet::new();
    for root in roots {
        let shape = source.root(root);
        source.reach(&shape, &mut reached);

        // No type's own fact shows a skipped field, or the arguments of a root.
        if root.contains('.') || !shape.parts().is_empty() {
            let (owner, _) = root.split_once("::").unwrap();
            let name = root.split('<').next().unwrap().rsplit("::").next().unwrap();
            let mut sample = Sample::new(source);
            sample.add(&shape);
            facts.push(format!("{owner} {name}: {shape} ={}", hex(&sample.bytes)));
        }
    }

    for id in &reached {
        for (declaration, bytes) in samples(source, id, &[]) {
            let owner = crate::renames::recorded_crate(&id.module[0]);
            facts.push(format!("{owner} {declaration} ={}", hex(&bytes)));
        }
    }
    facts
}

/// The declaration of a struct or of each variant, with the bytes of a sample.
pub(crate) fn samples(source: &Source, id: &TypeId, arguments: &[Shape]) -> Vec<(String, Vec<u8>)> {
    let definition = source.definition(id, arguments);
    let name = &definition.name;
    let mut samples = Vec::new();
    match &definition.body {
        Body::Converted(other) => {
            let mut sample = Sample::new(source);
            sample.add(other);
            samples.push((format!("{name} as {other}"), sample.bytes));
        }
        Body::Struct(fields) => {
            let mut sample = Sample::new(source);
            sample.add_fields(id, fields);
            samples.push((format!("{name}{}", declared(fields)), sample.bytes));
        }
        Body::Enum(variants) => {
            for (number, variant) in variants.iter().enumerate() {
                let mut sample = Sample::new(source);
                sample.bytes = postcard::to_vec(&number).unwrap();
                sample.add_fields(id, &variant.fields);
                let fields = declared(&variant.fields);
                samples.push((format!("{name}::{}{fields}", variant.name), sample.bytes));
            }
        }
    }
    samples
}

fn declared(fields: &[Field]) -> String {
    let one = |field: &Field| match &field.name {
        Some(name) => format!("{name}: {}", field.shape),
        None => field.shape.to_string(),
    };
    let list = Vec::from_iter(fields.iter().map(one)).join(", ");
    match fields.first() {
        None => String::new(),
        Some(Field { name: None, .. }) => format!("({list})"),
        Some(_) => format!(" {{ {list} }}"),
    }
}

/// Each byte with a space before it.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!(" {byte:02x}")).collect()
}

/// The bytes of a value whose numbers count up from 1. Each collection has one item, each string
/// is "a", and each enum has its first variant.
struct Sample<'a> {
    source: &'a Source,
    bytes: Vec<u8>,
    last_number: u8,
    /// The types whose fields are being added. A collection of one of these stays empty.
    enclosing: Vec<TypeId>,
}

impl Sample<'_> {
    fn new(source: &Source) -> Sample<'_> {
        Sample {
            source,
            bytes: Vec::new(),
            last_number: 0,
            enclosing: Vec::new(),
        }
    }

    fn add(&mut self, shape: &Shape) {
        match shape {
            Shape::Own(id, _, arguments) => match self.source.definition(id, arguments).body {
                Body::Converted(other) => self.add(&other),
                Body::Struct(fields) => self.add_fields(id, &fields),
                Body::Enum(variants) => {
                    self.bytes.push(0);
                    self.add_fields(id, &variants[0].fields);
                }
            },
            Shape::Other(name, arguments) => self.add_other(name, arguments),
            Shape::Tuple(parts) => self.add_all(parts),
            Shape::Array(item, length) => {
                for _ in 0..*length {
                    self.add(item);
                }
            }
        }
    }

    fn add_all(&mut self, shapes: &[Shape]) {
        for shape in shapes {
            self.add(shape);
        }
    }

    fn add_fields(&mut self, id: &TypeId, fields: &[Field]) {
        self.enclosing.push(id.clone());
        for field in fields {
            self.add(&field.shape);
        }
        self.enclosing.pop();
    }

    fn add_other(&mut self, name: &str, arguments: &[Shape]) {
        match name {
            "u8" | "u16" | "u32" | "u64" | "u128" | "usize" => self.add_numbers(1),
            "i8" | "i16" | "i32" | "i64" | "NonZeroU32" | "NonZeroU64" => self.add_numbers(1),
            "Duration" => self.add_numbers(2),
            "f32" => self.add_numbers(4),
            "f64" => self.add_numbers(8),
            "bool" => self.bytes.push(1),
            "String" => self.bytes.extend(b"\x01a"),
            "OsString" => self.bytes.extend(b"\x00\x01a"),
            "IpAddr" => self.bytes.extend([0, 127, 0, 0, 1]),
            "SocketAddr" => self.bytes.extend([0, 127, 0, 0, 1, 80]),
            "Option" | "Vec" | "Map" => {
                if arguments.iter().any(|shape| self.recurs(shape)) {
                    self.bytes.push(0);
                } else {
                    self.bytes.push(1);
                    self.add_all(arguments);
                }
            }
            "Result" => {
                self.bytes.push(0);
                self.add(&arguments[0]);
            }
            "Range" | "RangeInclusive" => {
                self.add(&arguments[0]);
                self.add(&arguments[0]);
            }
            _ if self.is_parameter(name) => {}
            _ => panic!(
                "teach this test the bytes of {name} in {:?}",
                self.enclosing
            ),
        }
    }

    fn add_numbers(&mut self, count: usize) {
        // A number below 128 takes one byte, whatever its width.
        for _ in 0..count {
            self.last_number = self.last_number % 127 + 1;
            self.bytes.push(self.last_number);
        }
    }

    fn recurs(&self, shape: &Shape) -> bool {
        let is_enclosing = matches!(shape, Shape::Own(id, ..) if self.enclosing.contains(id));
        is_enclosing || shape.parts().iter().any(|part| self.recurs(part))
    }

    /// Whether the outermost type has a parameter of this name. Its users know its bytes.
    fn is_parameter(&self, name: &str) -> bool {
        self.enclosing.first().is_some_and(|id| {
            let generics = &self.source.item(id).generics;
            generics.type_params().any(|found| found.ident == name)
        })
    }
}
