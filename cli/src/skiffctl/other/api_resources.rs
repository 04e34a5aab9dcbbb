//! Implements `api-resources` and `api-versions`, which list the resource types and API versions
//! that the server supports.

use clap::Args;

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::Kind;
use crate::skiffctl::shared::output::align_columns;

/// The arguments of `skiffctl api-resources`.
#[derive(Debug, Args)]
pub(crate) struct ApiResourcesArgs {
    /// List only namespaced types, or with =false only cluster-wide types
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    namespaced: Option<bool>,
    /// List only the types of this API group; an empty value means the core group
    #[arg(long)]
    api_group: Option<String>,
    /// List only the types that support all of these verbs
    #[arg(long, value_delimiter = ',')]
    verbs: Vec<String>,
    /// List only the types that are in all of these categories
    ///
    /// A category is a named group of resource types. For example, the category `all` contains pods
    /// and Services.
    #[arg(long, value_delimiter = ',')]
    categories: Vec<String>,
    /// Output format
    #[arg(short, long, value_parser = ["wide", "name"])]
    output: Option<String>,
    /// Leave out the table's header
    #[arg(long)]
    no_headers: bool,
    /// Column to sort by
    #[arg(long, value_parser = ["name", "kind"])]
    sort_by: Option<String>,
    /// Has no effect, because skiffctl does not cache the list of types
    #[arg(long, hide = true)]
    cached: bool,
}

/// The arguments of `skiffctl api-versions`, which has no flags.
#[derive(Debug, Args)]
pub(crate) struct ApiVersionsArgs {}

pub(crate) async fn run(session: &Session, args: ApiResourcesArgs) -> anyhow::Result<()> {
    let contains_all =
        |all: &[String], wanted: &[String]| wanted.iter().all(|item| all.contains(item));
    let is_wanted = |kind: &&Kind| {
        kind.is_listed
            && args.namespaced.is_none_or(|namespaced| kind.namespaced == namespaced)
            && args.api_group.as_ref().is_none_or(|group| kind.group == *group)
            && contains_all(&kind.verbs, &args.verbs)
            && contains_all(&kind.categories, &args.categories)
    };
    let kinds = session.kinds().await?;
    let mut shown_kinds: Vec<&Kind> = Vec::new();
    for kind in kinds.0.iter().filter(is_wanted) {
        // A type may exist in several versions. Show only the first, which is the group's preferred
        // version.
        if !shown_kinds.iter().any(|known| known.plural_with_group() == kind.plural_with_group()) {
            shown_kinds.push(kind);
        }
    }
    match args.sort_by.as_deref() {
        Some("kind") => shown_kinds.sort_by_key(|kind| kind.kind.clone()),
        Some(_) => shown_kinds.sort_by_key(|kind| kind.plural.clone()),
        None => shown_kinds.sort_by_key(|kind| (kind.group.clone(), kind.plural.clone())),
    }
    if args.output.as_deref() == Some("name") {
        shown_kinds.iter().for_each(|kind| println!("{}", kind.plural_with_group()));
        return Ok(());
    }
    let wide = args.output.is_some();
    let mut rows = Vec::new();
    if !args.no_headers {
        let names =
            ["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND", "VERBS", "CATEGORIES"];
        rows.push(names.map(str::to_owned)[..if wide { 7 } else { 5 }].to_vec());
    }
    for kind in shown_kinds {
        let mut row = vec![
            kind.plural.clone(),
            kind.short_names.join(","),
            kind.api_version(),
            kind.namespaced.to_string(),
            kind.kind.clone(),
        ];
        if wide {
            row.extend([kind.verbs.join(","), kind.categories.join(",")]);
        }
        rows.push(row);
    }
    print!("{}", align_columns(&rows));
    Ok(())
}

pub(crate) async fn print_api_versions(
    session: &Session,
    _: ApiVersionsArgs,
) -> anyhow::Result<()> {
    let mut versions: Vec<String> =
        session.kinds().await?.0.iter().map(Kind::api_version).collect();
    versions.sort();
    versions.dedup();
    versions.iter().for_each(|version| println!("{version}"));
    Ok(())
}
