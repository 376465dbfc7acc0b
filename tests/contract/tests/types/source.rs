//! Reads the product's source text: its types, its imports, and the keys that it spells out.
//!
//! No compiled code can list all types: many are private, some only serialize, and a flattened one
//! hides its keys from a deserializer. The source shows them all.
//!
//! Excludes: what a name refers to (`shape`).

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use syn::{DeriveInput, Item, UseTree};

/// The path of a module or an item. A full one begins with the name of a crate.
pub(crate) type Segments = Vec<String>;

pub(crate) fn segments(path: &str) -> Segments {
    path.split("::").map(str::to_owned).collect()
}

/// What one file declares outside its tests.
#[derive(Default)]
pub(crate) struct Module {
    /// Structs and enums, also those inside functions.
    pub(crate) types: Vec<DeriveInput>,
    pub(crate) aliases: Vec<syn::ItemType>,
    pub(crate) constants: Vec<syn::ItemConst>,
    /// Each imported name with its path.
    pub(crate) imports: Vec<(String, Segments)>,
    /// The paths of the imports that end in `*`.
    pub(crate) globs: Vec<Segments>,
    /// The keys in `json!`, and in assignments such as `value["key"] = …`.
    pub(crate) spelled_keys: BTreeSet<String>,
    /// The types with their own `impl Serialize` or `impl Deserialize`, and the macros that derive
    /// one of the two.
    pub(crate) unreadable: BTreeSet<String>,
}

/// The modules of all crates, by their full paths.
#[derive(Default)]
pub(crate) struct Source {
    pub(crate) modules: BTreeMap<Segments, Module>,
}

impl Source {
    /// Reads each member of the workspace that is no test.
    pub(crate) fn of_product() -> Source {
        let root = contract::root().join("../..");
        let manifest = fs::read_to_string(root.join("Cargo.toml")).unwrap();
        let (_, rest) = manifest.split_once("members = [").unwrap();
        let (members, _) = rest.split_once(']').unwrap();

        let mut source = Source::default();
        for member in members.split('"').skip(1).step_by(2) {
            if !member.starts_with("tests/") {
                let name = member.rsplit('/').next().unwrap();
                source.add_folder(name, &root.join(member).join("src"));
            }
        }
        source
    }

    fn add_folder(&mut self, parent: &str, folder: &Path) {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let stem = path.file_stem().unwrap().to_str().unwrap();
            let module = match stem {
                "tests" | "testing" => continue,
                "lib" | "mod" => parent.to_owned(),
                _ => format!("{parent}::{stem}"),
            };

            if path.is_dir() {
                self.add_folder(&module, &path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                self.add_file(&module, &fs::read_to_string(&path).unwrap());
            }
        }
    }

    pub(crate) fn add_file(&mut self, module: &str, text: &str) {
        // Without its comments, the text takes half the time.
        let is_code = |line: &&str| !line.trim_start().starts_with("//");
        let code = Vec::from_iter(text.lines().filter(is_code)).join("\n");
        let tokens = code
            .parse()
            .unwrap_or_else(|error| panic!("cannot read {module}: {error}"));
        let module = self.modules.entry(segments(module)).or_default();
        module.read(tokens, Place::File);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    File,
    Nested,
    Json,
}

impl Module {
    /// Parsing whole functions would take several times as long. So this only cuts the tokens into
    /// statements, and parses those that declare something.
    fn read(&mut self, tokens: TokenStream, place: Place) {
        let mut statement = Vec::new();
        for token in tokens {
            let is_last = is_mark(&token, ';')
                || is_block(&token) && !matches!(&*keyword(&statement), "use" | "const");
            statement.push(token);
            if is_last {
                self.read_statement(&statement, place);
                statement.clear();
            }
        }
        self.read_statement(&statement, place);
    }

    fn read_statement(&mut self, tokens: &[TokenTree], place: Place) {
        if is_only_for_tests(tokens) {
            return;
        }

        let keyword = keyword(tokens);
        match (&*keyword, tokens) {
            ("struct" | "enum" | "use", _) => return self.declare(tokens),
            ("type" | "const", _) if place == Place::File => self.declare(tokens),
            ("id", [_, _, TokenTree::Group(arguments), _]) if place == Place::File => {
                return self.declare_id(arguments.stream());
            }
            ("macro_rules", [.., name, body]) if derives_serde(&body.to_string()) => {
                self.unreadable.insert(format!("{name}!"));
            }
            ("impl", [header @ .., _]) => self.note_own_impl(header),
            _ => {}
        }
        if keyword != "macro_rules" {
            self.read_parts(tokens, place);
        }
    }

    fn read_parts(&mut self, tokens: &[TokenTree], place: Place) {
        for (at, token) in tokens.iter().enumerate() {
            let after = &tokens[at + 1..];
            match token {
                TokenTree::Group(group) => {
                    let begins_json = matches!(
                        &tokens[..at],
                        [.., name, mark] if is_mark(mark, '!') && is_word(name, "json")
                    );
                    if begins_json || place == Place::Json {
                        self.read(group.stream(), Place::Json);
                    } else {
                        self.read(group.stream(), Place::Nested);
                    }

                    if group.delimiter() == Delimiter::Bracket && assigns(after) {
                        let index = group.stream().to_string();
                        self.spelled_keys.extend(unquoted(&index));
                    }
                }
                TokenTree::Literal(literal) if place == Place::Json => {
                    let is_key = after.first().is_some_and(|next| is_mark(next, ':'));
                    if is_key && let Some(key) = unquoted(&literal.to_string()) {
                        self.spelled_keys.insert(key);
                    }
                }
                _ => {}
            }
        }
    }

    fn declare(&mut self, tokens: &[TokenTree]) {
        let tokens = TokenStream::from_iter(tokens.iter().cloned());
        match syn::parse2(tokens.clone()) {
            Ok(Item::Struct(item)) => self.types.push(item.into()),
            Ok(Item::Enum(item)) => self.types.push(item.into()),
            Ok(Item::Type(item)) => self.aliases.push(item),
            Ok(Item::Const(item)) => self.constants.push(item),
            Ok(Item::Use(item)) => self.import(Vec::new(), &item.tree),
            _ => assert!(!derives_serde(&tokens.to_string()), "cannot read {tokens}"),
        }
    }

    /// Expands the macro `id!` of `cluster::ids`.
    fn declare_id(&mut self, arguments: TokenStream) {
        let arguments = Vec::from_iter(arguments);
        let [.., name, inner, _comma, _prefix] = &arguments[..] else {
            panic!("id! has other arguments than this test expects");
        };
        let item = format!("#[derive(Serialize, Deserialize)] struct {name}{inner};");
        self.types.push(syn::parse_str(&item).unwrap());
    }

    fn import(&mut self, mut path: Segments, tree: &UseTree) {
        let (original, name) = match tree {
            UseTree::Name(leaf) => (&leaf.ident, None),
            UseTree::Rename(leaf) => (&leaf.ident, Some(leaf.rename.to_string())),
            UseTree::Glob(_) => return self.globs.push(path),
            UseTree::Path(step) => {
                path.push(step.ident.to_string());
                return self.import(path, &step.tree);
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.import(path.clone(), tree);
                }
                return;
            }
        };

        if original != "self" {
            path.push(original.to_string());
        }
        let name = name.or(path.last().cloned()).unwrap();
        self.imports.push((name, path));
    }

    fn note_own_impl(&mut self, header: &[TokenTree]) {
        let Some(at) = header.iter().position(|token| is_word(token, "for")) else {
            return;
        };
        let is_serde = match &header[..at] {
            [.., name] if is_word(name, "Serialize") => true,
            // The four tokens after the name are `<'de>`.
            [.., name, _, _, _, _] => is_word(name, "Deserialize"),
            _ => false,
        };
        if is_serde {
            self.unreadable.insert(header[at + 1].to_string());
        }
    }
}

/// The first word of a statement, after its attributes and its visibility.
fn keyword(tokens: &[TokenTree]) -> String {
    let mut words = tokens.iter().filter_map(|token| match token {
        TokenTree::Ident(word) if word != "pub" => Some(word.to_string()),
        _ => None,
    });
    let first = words.next().unwrap_or_default();
    if first == "const" && words.next().is_none_or(|second| second == "fn") {
        return "fn".to_owned();
    }
    first
}

fn is_only_for_tests(tokens: &[TokenTree]) -> bool {
    let mut attributes = tokens
        .as_chunks::<2>()
        .0
        .iter()
        .take_while(|pair| is_mark(&pair[0], '#'));
    attributes.any(|pair| pair[1].to_string().replace(' ', "") == "[cfg(test)]")
}

fn derives_serde(text: &str) -> bool {
    text.contains("derive") && (text.contains("Serialize") || text.contains("Deserialize"))
}

/// Whether the tokens begin with `=`, and with neither `==` nor `=>`.
fn assigns(tokens: &[TokenTree]) -> bool {
    let [first, second, ..] = tokens else {
        return false;
    };
    is_mark(first, '=') && !is_mark(second, '=') && !is_mark(second, '>')
}

fn unquoted(literal: &str) -> Option<String> {
    let text = literal.strip_prefix('"')?.strip_suffix('"')?;
    Some(text.to_owned())
}

fn is_word(token: &TokenTree, word: &str) -> bool {
    matches!(token, TokenTree::Ident(found) if found == word)
}

fn is_mark(token: &TokenTree, mark: char) -> bool {
    matches!(token, TokenTree::Punct(found) if found.as_char() == mark)
}

fn is_block(token: &TokenTree) -> bool {
    matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace)
}
