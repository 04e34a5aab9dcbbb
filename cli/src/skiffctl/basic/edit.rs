//! The `edit` command opens objects in a text editor, and sends the changes to the server.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};
use clap::Args;
use serde_json::{Value, json};

use crate::skiffctl::args::{ValidateArgs, WriteObjectArgs};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::{self, FailedOperation};
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, FoundObject, ObjectSource};
use crate::skiffctl::shared::write::{self, ResultPrinter};
use crate::skiffctl::shared::{manifest, output};

const FILE_HEADER: &str = "\
# Please edit the object below. Lines beginning with a '#' will be ignored,
# and an empty file will abort the edit. If an error occurs while saving this file will be
# reopened with the relevant failures.
#
";

/// The arguments of `skiffctl edit`.
#[derive(Debug, Args)]
pub(crate) struct EditArgs {
    /// The objects to edit, as TYPE NAME… or TYPE/NAME…
    targets: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    #[command(flatten)]
    validate: ValidateArgs,
    /// Format in which the objects are edited
    #[arg(short, long, default_value = "yaml", value_parser = ["yaml", "json"])]
    output: String,
    /// Edit a subresource, such as status
    #[arg(long)]
    subresource: Option<String>,
    /// Name of the field manager that owns the changed fields
    #[arg(long, value_name = "NAME", hide_short_help = true)]
    field_manager: Option<String>,
}

pub(crate) async fn run(session: &Session, args: EditArgs) -> anyhow::Result<()> {
    let mut originals = target::find_objects(
        session,
        &args.targets,
        &args.select.select_all_if_no_name_given(),
        ObjectSource::Server,
    )
    .await?;
    if originals.is_empty() {
        bail!("edit cancelled, no objects found");
    }
    if args.subresource.is_some() {
        for found in &mut originals {
            found.object =
                session.get(&found.subresource_path(args.subresource.as_deref())).await?;
        }
    }
    // The temporary file is readable only by the user, because it may contain Secrets.
    let suffix = format!(".{}", args.output);
    let file = tempfile::Builder::new().prefix("skiffctl-edit-").suffix(&suffix).tempfile()?;
    let edited = edit_until_accepted(session, &args, &mut originals, file.path()).await;
    // If the edit failed, keep the file, so that the user does not have to type the changes again.
    edited.map_err(|error| match file.keep() {
        Ok((_, path)) => {
            let stored = format!("a copy of your changes has been stored to {}", path.display());
            error.context(FailedOperation(stored))
        }
        Err(_) => error,
    })
}

/// Opens the editor repeatedly, until the server accepts the objects or the user leaves the file
/// unchanged.
async fn edit_until_accepted(
    session: &Session,
    args: &EditArgs,
    originals: &mut [FoundObject],
    path: &Path,
) -> anyhow::Result<()> {
    let report = ResultPrinter::new(&WriteObjectArgs::default())?;
    let mut text = render_for_editor(args, originals)?;
    let mut header = FILE_HEADER.to_owned();
    loop {
        let before = format!("{}{text}", if args.output == "yaml" { header.as_str() } else { "" });
        std::fs::write(path, &before)?;
        open_editor(path)?;
        let after = manifest::read(path)?;
        let has_no_content = || after.lines().all(|line| line.is_empty() || line.starts_with('#'));
        if after == before || has_no_content() {
            // `header` is the comment at the top of the edited file. If saving the user's changes
            // has already failed once, this comment also contains the error message.
            let is_first_attempt = header == FILE_HEADER;
            if is_first_attempt {
                println!("Edit cancelled, no changes made.");
                return Ok(());
            }
            bail!("edit cancelled, no valid changes were saved");
        }
        let sent = send_edited_objects(session, args, originals, &after, &report).await;
        let Err(error) = sent else { return Ok(()) };
        // Without a terminal, do not reopen the editor, because a script would repeat the same
        // mistake forever.
        if !std::io::stdin().is_terminal() {
            return Err(error);
        }
        // Open the file again, with the error message in the comment at the top.
        let error_message = errors::format_error(&error);
        header = format!("{FILE_HEADER}# {error_message}\n#\n");
        eprintln!("{error_message}");
        text = after
            .lines()
            .filter(|line| !line.starts_with('#'))
            .map(|line| format!("{line}\n"))
            .collect();
    }
}

fn render_for_editor(args: &EditArgs, originals: &[FoundObject]) -> anyhow::Result<String> {
    let mut objects: Vec<Value> = originals.iter().map(|found| found.object.clone()).collect();
    objects.iter_mut().for_each(output::hide_managed_fields);
    let document = match objects.len() {
        1 => objects.remove(0),
        _ => json!({"apiVersion": "v1", "kind": "List", "items": objects}),
    };
    if args.output == "json" {
        output::json_text(document)
    } else {
        Ok(skiff_text::yaml::write(&document)?)
    }
}

fn open_editor(path: &Path) -> anyhow::Result<()> {
    let mut editors = ["KUBE_EDITOR", "EDITOR"].iter().filter_map(std::env::var_os);
    let editor = editors.find(|editor| !editor.is_empty()).unwrap_or_else(|| OsString::from("vi"));
    // Start the editor through a shell, because the environment variable may also contain
    // arguments.
    let status = Command::new("sh")
        .arg("-c")
        .arg(format!("{} \"$1\"", editor.display()))
        .arg("editor")
        .arg(path)
        .status()
        .with_context(|| format!("cannot start the editor {editor:?}"))?;
    if !status.success() {
        bail!(
            "the editor {editor:?} failed: {status}; choose another editor with the environment \
             variable EDITOR"
        );
    }
    Ok(())
}

/// Saves the objects of the edited `text`. Each saved object replaces its original, so that the next
/// attempt does not mistake the saved change for the change of another client.
async fn send_edited_objects(
    session: &Session,
    args: &EditArgs,
    originals: &mut [FoundObject],
    text: &str,
    report: &ResultPrinter,
) -> anyhow::Result<()> {
    skiff_text::yaml::reject_repeated_keys(text)?;
    let write_args =
        WriteObjectArgs { field_manager: args.field_manager.clone(), ..WriteObjectArgs::default() };
    for after in manifest::parse(text)? {
        let has_same_identity = |original: &&mut FoundObject| {
            ["kind", "apiVersion"].iter().all(|key| original.object[*key] == after[*key])
                && ["name", "namespace"]
                    .iter()
                    .all(|key| original.object["metadata"][*key] == after["metadata"][*key])
        };
        let Some(original) = originals.iter_mut().find(has_same_identity) else {
            bail!("the apiVersion, kind, name and namespace of an object cannot be edited");
        };
        let mut before = original.object.clone();
        output::hide_managed_fields(&mut before);
        let (patch, _) = write::patch_between(&original.kind, &before, &after);
        if patch == json!({}) {
            println!("{} skipped", original.type_and_name());
            continue;
        }
        let subresource = args.subresource.as_deref();
        let query = write::field_manager_query(&write_args, "edit")
            + "&fieldValidation="
            + args.validate.field_validation();
        let edited = write::save_edit(session, original, subresource, &after, &query).await?;
        original.object = after;
        report.print_result(&original.kind, edited, "edited")?;
    }
    Ok(())
}
