//! The product's types as serde sees them: with resolved names, and without aliases and pointers.
//!
//! Invariant: an attribute or a type that this module does not understand fails the test.
//!
//! Excludes: the encodings (`binary`, `text`).

use crate::source::{Segments, Source, segments};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use syn::{Attribute, Data, DeriveInput, Expr, Fields, GenericArgument, Lit, PathArguments, Type};

/// Names a struct or an enum: its module, and its position among the types of that module.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeId {
    pub(crate) module: Segments,
    pub(crate) position: usize,
}

/// The type of a field.
#[derive(Clone, Debug)]
pub(crate) enum Shape {
    /// A type of the product, with its name and its arguments.
    Own(TypeId, String, Vec<Shape>),
    /// A type of the language or of a library, or a type parameter.
    Other(String, Vec<Shape>),
    Tuple(Vec<Shape>),
    Array(Box<Shape>, usize),
}

impl Shape {
    /// The shapes that are written inside this one.
    pub(crate) fn parts(&self) -> &[Shape] {
        match self {
            Shape::Own(_, _, parts) | Shape::Other(_, parts) | Shape::Tuple(parts) => parts,
            Shape::Array(item, _) => std::slice::from_ref(item),
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = Vec::from_iter(self.parts().iter().map(Shape::to_string)).join(", ");
        match self {
            Shape::Own(_, name, _) | Shape::Other(name, _) if parts.is_empty() => f.write_str(name),
            Shape::Own(_, name, _) | Shape::Other(name, _) => write!(f, "{name}<{parts}>"),
            Shape::Tuple(_) => write!(f, "({parts})"),
            Shape::Array(_, length) => write!(f, "[{parts}; {length}]"),
        }
    }
}

/// The options in the `#[serde(…)]` of a type, a variant or a field.
pub(crate) struct Options(BTreeMap<String, String>);

impl Options {
    const UNDERSTOOD: [&str; 19] = [
        "alias",
        "default",
        "deny_unknown_fields",
        "deserialize_with",
        "flatten",
        "from",
        "into",
        "other",
        "remote",
        "rename",
        "rename_all",
        "skip",
        "skip_serializing",
        "skip_serializing_if",
        "tag",
        "transparent",
        "try_from",
        "untagged",
        "with",
    ];

    fn of(attributes: &[Attribute]) -> Options {
        let mut options = BTreeMap::new();
        for attribute in attributes
            .iter()
            .filter(|found| found.path().is_ident("serde"))
        {
            let parsed = attribute.parse_nested_meta(|option| {
                let name = option.path.require_ident()?.to_string();
                assert!(
                    Self::UNDERSTOOD.contains(&&*name),
                    "teach this test `{name}`"
                );
                let value = match option.value() {
                    Ok(value) => value.parse::<syn::LitStr>()?.value(),
                    Err(_) => String::new(),
                };
                options.insert(name, value);
                Ok(())
            });
            parsed.expect("each option of serde is a word, or has a string");
        }
        Options(options)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// The name that serde uses for something that has this name in Rust.
    fn name(&self, in_rust: &syn::Ident) -> String {
        let in_rust = in_rust.to_string().replace("r#", "");
        self.get("rename").map_or(in_rust, str::to_owned)
    }
}

pub(crate) struct Field {
    /// `None` in a tuple.
    pub(crate) name: Option<String>,
    pub(crate) shape: Shape,
    pub(crate) options: Options,
}

pub(crate) struct Variant {
    pub(crate) name: String,
    pub(crate) fields: Vec<Field>,
    pub(crate) options: Options,
}

pub(crate) enum Body {
    Struct(Vec<Field>),
    Enum(Vec<Variant>),
    /// Serde converts the type to or from this one.
    Converted(Shape),
}

/// A struct or an enum, without the fields and variants that serde skips.
pub(crate) struct Definition {
    pub(crate) name: String,
    pub(crate) body: Body,
    pub(crate) options: Options,
}

/// What a path refers to.
enum Target<'a> {
    Module(Segments),
    Type(TypeId),
    Alias(Segments, &'a syn::ItemType),
    Constant(Segments, &'a syn::ItemConst),
}

/// Where the source names a type.
struct Scope<'a> {
    module: &'a [String],
    parameters: BTreeMap<String, Shape>,
}

impl<'a> Scope<'a> {
    fn of(module: &'a [String]) -> Scope<'a> {
        Scope::with(module, &syn::Generics::default(), &[])
    }

    /// A parameter without an argument stands for itself.
    fn with(module: &'a [String], generics: &syn::Generics, arguments: &[Shape]) -> Scope<'a> {
        let mut parameters = BTreeMap::new();
        for (position, parameter) in generics.type_params().enumerate() {
            let name = parameter.ident.to_string();
            let itself = Shape::Other(name.clone(), Vec::new());
            parameters.insert(name, arguments.get(position).cloned().unwrap_or(itself));
        }
        Scope { module, parameters }
    }
}

/// The number of imports that a name may pass. Two modules can import all names of each other.
const IMPORTS_MAX: usize = 8;

impl Source {
    /// Each type that derives `Serialize` or `Deserialize`, with its full path.
    pub(crate) fn serde_types(&self) -> BTreeMap<TypeId, String> {
        let mut found = BTreeMap::new();
        for (path, module) in &self.modules {
            for (position, item) in module.types.iter().enumerate() {
                if item.attrs.iter().any(derives_serde) {
                    let module = path.clone();
                    let full_path = format!("{}::{}", path.join("::"), item.ident);
                    found.insert(TypeId { module, position }, full_path);
                }
            }
        }
        found
    }

    /// The shape of a type that is written with full paths, or of a field such as `a::Type.field`.
    pub(crate) fn root(&self, text: &str) -> Shape {
        let (path, field) = text.split_once('.').unwrap_or((text, ""));
        let shape = self.shape(&Scope::of(&[]), &syn::parse_str(path).unwrap());
        let Shape::Own(id, ..) = &shape else {
            panic!("{path} is gone; write its new path into roots.rs");
        };
        if field.is_empty() {
            return shape;
        }

        let Data::Struct(data) = &self.item(id).data else {
            panic!("{path} is no struct");
        };
        let is_wanted =
            |found: &&syn::Field| found.ident.as_ref().is_some_and(|name| name == field);
        let Some(field) = data.fields.iter().find(is_wanted) else {
            panic!("{path} has no field {field}");
        };
        self.shape(&Scope::of(&id.module), &field.ty)
    }

    /// Adds each type of the product that a value of this shape can contain.
    pub(crate) fn reach(&self, shape: &Shape, reached: &mut BTreeSet<TypeId>) {
        for part in shape.parts() {
            self.reach(part, reached);
        }
        let Shape::Own(id, ..) = shape else { return };
        if !reached.insert(id.clone()) {
            return;
        }

        let fields = match self.definition(id, &[]).body {
            Body::Converted(other) => return self.reach(&other, reached),
            Body::Struct(fields) => fields,
            Body::Enum(variants) => variants.into_iter().flat_map(|one| one.fields).collect(),
        };
        for field in fields {
            self.reach(&field.shape, reached);
        }
    }

    pub(crate) fn definition(&self, id: &TypeId, arguments: &[Shape]) -> Definition {
        let item = self.item(id);
        let scope = Scope::with(&id.module, &item.generics, arguments);
        let options = Options::of(&item.attrs);
        let conversions = ["into", "from", "try_from"];
        let converted = conversions.iter().find_map(|name| options.get(name));

        let body = match (converted, &item.data) {
            (Some(other), _) => {
                Body::Converted(self.shape(&scope, &syn::parse_str(other).unwrap()))
            }
            (None, Data::Struct(data)) => Body::Struct(self.fields(&scope, &data.fields)),
            (None, Data::Enum(data)) => Body::Enum(self.variants(&scope, data)),
            (None, Data::Union(_)) => unreachable!("the source has read no union"),
        };
        Definition {
            name: options.name(&item.ident),
            body,
            options,
        }
    }

    pub(crate) fn item(&self, id: &TypeId) -> &DeriveInput {
        &self.modules[&id.module].types[id.position]
    }

    fn variants(&self, scope: &Scope<'_>, data: &syn::DataEnum) -> Vec<Variant> {
        let mut variants = Vec::new();
        for variant in &data.variants {
            let options = Options::of(&variant.attrs);
            // Serde gives the variants after a skipped one other numbers when it reads than when it
            // writes.
            assert!(!options.has("skip"), "serde skips {}", variant.ident);
            let name = options.name(&variant.ident);
            let fields = self.fields(scope, &variant.fields);
            variants.push(Variant {
                name,
                fields,
                options,
            });
        }
        variants
    }

    fn fields(&self, scope: &Scope<'_>, declared: &Fields) -> Vec<Field> {
        let mut fields = Vec::new();
        for field in declared {
            let options = Options::of(&field.attrs);
            if options.has("skip") {
                continue;
            }
            let name = field.ident.as_ref().map(|name| options.name(name));
            let shape = match options.get("with") {
                Some(substitute) => self.shape(scope, &syn::parse_str(substitute).unwrap()),
                None => self.shape(scope, &field.ty),
            };
            fields.push(Field {
                name,
                shape,
                options,
            });
        }
        fields
    }

    fn shape(&self, scope: &Scope<'_>, written: &Type) -> Shape {
        let inner = |written| self.shape(scope, written);
        match written {
            Type::Path(named) => self.named_shape(scope, &named.path),
            Type::Reference(reference) => inner(&reference.elem),
            Type::Slice(slice) => Shape::Other("Vec".into(), vec![inner(&slice.elem)]),
            Type::Tuple(tuple) => Shape::Tuple(tuple.elems.iter().map(inner).collect()),
            Type::Array(array) => {
                let length = self.number(scope.module, &array.len);
                Shape::Array(Box::new(inner(&array.elem)), length)
            }
            _ => panic!("teach this test a type in {}", scope.module.join("::")),
        }
    }

    fn named_shape(&self, scope: &Scope<'_>, written: &syn::Path) -> Shape {
        let last = written.segments.last().unwrap();
        let name = last.ident.to_string();
        if let Some(argument) = scope.parameters.get(&name) {
            return argument.clone();
        }

        let mut arguments = Vec::new();
        if let PathArguments::AngleBracketed(list) = &last.arguments {
            for argument in &list.args {
                if let GenericArgument::Type(argument) = argument {
                    arguments.push(self.shape(scope, argument));
                }
            }
        }

        // Types with the same encoding get the same name, so that one can replace the other.
        let other = |name: &str, arguments| Shape::Other(name.to_owned(), arguments);
        match (
            &*name,
            self.resolve(scope.module, &path_of(written), IMPORTS_MAX),
        ) {
            ("VecMap" | "BTreeMap" | "HashMap" | "IndexMap", _) => other("Map", arguments),
            ("VecSet" | "BTreeSet" | "HashSet" | "VecDeque", _) => other("Vec", arguments),
            (_, Some(Target::Type(id))) => {
                let item = self.item(&id);
                let name = Options::of(&item.attrs).name(&item.ident);
                Shape::Own(id, name, arguments)
            }
            (_, Some(Target::Alias(module, alias))) => self.shape(
                &Scope::with(&module, &alias.generics, &arguments),
                &alias.ty,
            ),
            ("Box" | "Arc" | "Rc" | "Cow", _) => arguments.remove(0),
            ("str" | "Path" | "PathBuf", _) => other("String", arguments),
            ("RawFd", _) => other("i32", arguments),
            ("Bytes" | "BytesMut", _) => other("Vec", vec![other("u8", arguments)]),
            _ => other(&name, arguments),
        }
    }

    /// The length of an array.
    fn number(&self, module: &[String], written: &Expr) -> usize {
        if let Expr::Lit(literal) = written
            && let Lit::Int(number) = &literal.lit
        {
            return number.base10_parse().unwrap();
        }
        if let Expr::Path(named) = written
            && let Some(Target::Constant(module, constant)) =
                self.resolve(module, &path_of(&named.path), IMPORTS_MAX)
        {
            return self.number(&module, &constant.expr);
        }
        panic!(
            "teach this test the length of an array in {}",
            module.join("::")
        );
    }

    /// Returns `None` for a path that leads out of the product.
    fn resolve(&self, module: &[String], path: &[String], imports: usize) -> Option<Target<'_>> {
        let (first, rest) = path.split_first()?;
        let mut target = match &**first {
            "crate" => Target::Module(module[..1].to_vec()),
            "self" => Target::Module(module.to_vec()),
            _ => self
                .look_up(module, first, imports)
                .unwrap_or_else(|| Target::Module(segments(first))),
        };
        for name in rest {
            let Target::Module(module) = target else {
                return None;
            };
            target = self.look_up(&module, name, imports)?;
        }
        Some(target)
    }

    fn look_up(&self, path: &[String], name: &str, imports: usize) -> Option<Target<'_>> {
        let module = self.modules.get(path)?;
        if name == "super" {
            return Some(Target::Module(path[..path.len() - 1].to_vec()));
        }
        if let Some(position) = module.types.iter().position(|item| item.ident == name) {
            return Some(Target::Type(TypeId {
                module: path.to_vec(),
                position,
            }));
        }
        if let Some(alias) = module.aliases.iter().find(|item| item.ident == name) {
            return Some(Target::Alias(path.to_vec(), alias));
        }
        if let Some(constant) = module.constants.iter().find(|item| item.ident == name) {
            return Some(Target::Constant(path.to_vec(), constant));
        }
        let child = [path, &[name.to_owned()]].concat();
        if self.modules.contains_key(&child) {
            return Some(Target::Module(child));
        }

        let imports = imports.checked_sub(1)?;
        if let Some((_, origin)) = module.imports.iter().find(|(known, _)| known == name) {
            return self.resolve(path, origin, imports);
        }
        module.globs.iter().find_map(|glob| {
            let origin = [&glob[..], &[name.to_owned()]].concat();
            self.resolve(path, &origin, imports)
        })
    }
}

fn path_of(written: &syn::Path) -> Segments {
    written
        .segments
        .iter()
        .map(|segment| segment.ident.to_string())
        .collect()
}

fn derives_serde(attribute: &Attribute) -> bool {
    let Ok(list) = attribute.meta.require_list() else {
        return false;
    };
    let traits = list.tokens.to_string();
    traits.contains("Serialize") || traits.contains("Deserialize")
}
