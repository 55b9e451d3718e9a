//! Lists the serialised names of all types, including private ones, by parsing the sources.

use crate::{golden_path, read_golden, repository_root};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use syn::punctuated::Punctuated;
use syn::visit::{self, Visit};
use syn::{Attribute, Expr, Fields, Ident, ItemEnum, ItemStruct, Lit, Meta, Token};

/// The options of all `#[serde(...)]` attributes on an item. Flags have an empty value.
struct SerdeOptions(BTreeMap<String, String>);

impl SerdeOptions {
    fn parse(attributes: &[Attribute]) -> Self {
        let option = |meta: Meta| {
            let key = meta.path().get_ident().expect("an option name").to_string();
            match meta {
                Meta::Path(_) => (key, String::new()),
                Meta::NameValue(pair) => match pair.value {
                    Expr::Lit(syn::ExprLit {
                        lit: Lit::Str(value),
                        ..
                    }) => (key, value.value()),
                    _ => panic!("the value of `{key}` is not a string"),
                },
                Meta::List(_) => panic!("this test does not support `{key}(...)` yet"),
            }
        };
        Self(
            attribute_arguments(attributes, "serde")
                .map(option)
                .collect(),
        )
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    fn has(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    /// Lists the options that affect the format. Values that are Rust paths are omitted.
    fn describe_format_options(&self) -> String {
        let describe = |(key, value): (&String, &String)| match key.as_str() {
            "rename" | "rename_all" | "rename_all_fields" | "flatten" => None,
            "tag" | "content" | "alias" => Some(format!(" #{key}={value}")),
            _ => Some(format!(" #{key}")),
        };
        self.0.iter().filter_map(describe).collect()
    }
}

/// Returns the comma-separated arguments of all attributes called `name`.
fn attribute_arguments(attributes: &[Attribute], name: &str) -> impl Iterator<Item = Meta> {
    let parser = Punctuated::<Meta, Token![,]>::parse_terminated;
    attributes
        .iter()
        .filter(move |attribute| attribute.path().is_ident(name))
        .flat_map(move |attribute| {
            attribute
                .parse_args_with(parser)
                .expect("a valid attribute")
        })
}

fn derives_serde(attributes: &[Attribute]) -> bool {
    attribute_arguments(attributes, "derive").any(|meta| {
        let last = meta.path().segments.last().expect("a trait name");
        last.ident == "Serialize" || last.ident == "Deserialize"
    })
}

/// Applies `rename`, or else the container's `rename_all` rule, to a field or variant.
fn serialised_name(ident: &Ident, options: &SerdeOptions, rule: Option<&str>) -> String {
    if let Some(name) = options.get("rename") {
        return name.into();
    }
    let name = ident.to_string().trim_start_matches("r#").to_owned();
    let mut snake_case = String::new();
    for (index, letter) in name.char_indices() {
        if index > 0 && letter.is_uppercase() {
            snake_case.push('_');
        }
        snake_case.push(letter.to_ascii_lowercase());
    }
    match rule {
        None => name,
        Some("lowercase") => name.to_lowercase(),
        Some("UPPERCASE") => name.to_uppercase(),
        Some("snake_case") => snake_case,
        Some("kebab-case") => snake_case.replace('_', "-"),
        Some(rule) => panic!("this test does not support rename_all = {rule:?} yet"),
    }
}

/// Lists fields in declaration order, which matters because compact MessagePack is positional.
fn describe_fields(fields: &Fields, rule: Option<&str>) -> String {
    let describe = |field: &syn::Field| {
        let options = SerdeOptions::parse(&field.attrs);
        let name = match &field.ident {
            _ if options.has("skip") => return None,
            _ if options.has("flatten") => "..".into(),
            Some(ident) => serialised_name(ident, &options, rule),
            None => "_".into(),
        };
        Some(name + &options.describe_format_options())
    };
    let list = Vec::from_iter(fields.iter().filter_map(describe)).join(", ");
    match fields {
        Fields::Named(_) => format!("{{{list}}}"),
        Fields::Unnamed(_) => format!("({list})"),
        Fields::Unit => String::new(),
    }
}

#[derive(Default)]
struct Inventory {
    /// One line for each type that derives `Serialize` or `Deserialize`.
    serialised: Vec<String>,
    /// The Rust names of the variants of every enum, separated by spaces.
    variant_lists: Vec<String>,
}

impl Visit<'_> for Inventory {
    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        if !attribute_arguments(&item.attrs, "cfg").any(|meta| meta.path().is_ident("test")) {
            visit::visit_item_mod(self, item);
        }
    }

    fn visit_item_struct(&mut self, item: &ItemStruct) {
        let options = SerdeOptions::parse(&item.attrs);
        // Tuple structs and transparent structs have no names in their serialised form.
        let has_names = matches!(item.fields, Fields::Named(_)) && !options.has("transparent");
        if derives_serde(&item.attrs) && has_names {
            let fields = describe_fields(&item.fields, options.get("rename_all"));
            let line = format!("struct {fields}{}", options.describe_format_options());
            self.serialised.push(line);
        }
    }

    fn visit_item_enum(&mut self, item: &ItemEnum) {
        let names = item
            .variants
            .iter()
            .map(|variant| variant.ident.to_string());
        self.variant_lists.push(Vec::from_iter(names).join(" "));
        if !derives_serde(&item.attrs) {
            return;
        }
        let container = SerdeOptions::parse(&item.attrs);
        let describe = |variant: &syn::Variant| {
            let options = SerdeOptions::parse(&variant.attrs);
            let name = if container.has("untagged") {
                "_".into()
            } else {
                serialised_name(&variant.ident, &options, container.get("rename_all"))
            };
            let rule = options.get("rename_all");
            let fields =
                describe_fields(&variant.fields, rule.or(container.get("rename_all_fields")));
            (!options.has("skip")).then(|| name + &fields + &options.describe_format_options())
        };
        let variants = Vec::from_iter(item.variants.iter().filter_map(describe)).join(" | ");
        let line = format!("enum [{variants}]{}", container.describe_format_options());
        self.serialised.push(line);
    }
}

impl Inventory {
    fn from_product_sources() -> Self {
        let mut inventory = Self::default();
        for directory in testbed::list_product_crates(&repository_root()) {
            inventory.scan_sources(&repository_root().join(directory).join("src"));
        }
        inventory.serialised.sort();
        inventory
    }

    fn scan_sources(&mut self, path: &Path) {
        let stem = path.file_stem().expect("a file name").to_string_lossy();
        if stem == "tests" || stem.ends_with("_tests") {
            return;
        }
        if path.is_dir() {
            for entry in fs::read_dir(path).expect("list the sources") {
                self.scan_sources(&entry.expect("read an entry").path());
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(path).expect("read a source file");
            self.visit_file(&syn::parse_file(&source).expect("parse a source file"));
        }
    }
}

#[test]
fn serialised_names_are_unchanged() {
    const FILE: &str = "serialised-names.txt";
    let mut added = Inventory::from_product_sources().serialised;
    if std::env::var_os("UNDERSTUDY_BLESS").is_some() {
        fs::write(golden_path(FILE), added.join("\n") + "\n").expect("write the snapshot");
    }
    let mut differences = String::new();
    for line in read_golden(FILE).lines() {
        match added.iter().position(|current| current == line) {
            Some(index) => drop(added.remove(index)),
            None => differences += &format!("- {line}\n"),
        }
    }
    differences.extend(added.iter().map(|line| format!("+ {line}\n")));
    assert!(
        differences.is_empty(),
        "serialised names differ from tests/golden/{FILE}:\n{differences}\
         Keep a name with #[serde(rename)]. Record a new one with UNDERSTUDY_BLESS=1."
    );
}

#[test]
fn enum_variant_names_shown_via_debug_are_unchanged() {
    let variant_lists = Inventory::from_product_sources().variant_lists;
    let expected = read_golden("debug-names.txt");
    for line in expected.lines().filter(|line| !line.starts_with('#')) {
        assert!(
            variant_lists.iter().any(|list| list == line),
            "no enum has these variants any more; see tests/golden/debug-names.txt: {line}"
        );
    }
}

#[test]
fn serde_name_scan_detects_only_renames_that_change_the_format() {
    let describe = |item: &str| {
        let source = format!("#[derive(serde::Serialize)] {item}");
        let mut inventory = Inventory::default();
        inventory.visit_file(&syn::parse_file(&source).expect("parse the item"));
        inventory.serialised
    };
    let original = describe("struct A { why: u8, b: u8 }");
    let compatible = r#"struct B { #[serde(rename = "why")] reason: u8, b: u8 }"#;
    assert_eq!(describe(compatible), original);
    assert_ne!(describe("struct A { reason: u8, b: u8 }"), original);
    assert_ne!(describe("struct A { b: u8, why: u8 }"), original);

    let original = describe(r#"#[serde(rename_all = "kebab-case")] enum A { PutBack { a: u8 } }"#);
    let compatible = r#"enum B { #[serde(rename = "put-back")] Restore { a: u8 } }"#;
    assert_eq!(describe(compatible), original);
    assert_ne!(describe("enum A { PutBack { a: u8 } }"), original);
}
