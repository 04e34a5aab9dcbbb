//! Checks the help of every command of `skiff` and `skiffctl`.

use clap::CommandFactory;

use super::*;
use crate::{skiff, skiffctl};

/// The commands whose `-h` page must fit a terminal of 24 lines, together with the next prompt.
const MOST_USED_COMMANDS: [&str; 5] = ["skiff", "skiffctl", "skiff up", "skiff lab", "skiff learn"];

fn built_programs() -> [Command; 2] {
    [skiff::args::Cli::command(), skiffctl::args::Cli::command()].map(|program| {
        let mut program = program.disable_help_subcommand(true);
        program.build();
        program
    })
}

/// Returns all visible commands, each with its full name, such as `skiff lab up`.
fn all_visible_commands() -> Vec<(String, Command)> {
    let mut commands = Vec::new();
    let mut unvisited = Vec::from(built_programs());
    while let Some(command) = unvisited.pop() {
        unvisited.extend(
            command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()).cloned(),
        );
        commands.push((command.get_bin_name().unwrap_or(command.get_name()).to_owned(), command));
    }
    commands
}

fn render_without_styles(command: &Command, length: HelpPageLength) -> String {
    clap::builder::StyledStr::from(page::render(command.clone(), length)).to_string()
}

fn split_words(line: &str) -> Vec<OsString> {
    line.split(' ').map(OsString::from).collect()
}

/// Returns the exit code and the output for a command line that prints help or an error instead of
/// running.
fn exit_code_and_output(line: &str) -> (i32, String) {
    let words = split_words(line);
    let error = match words[0] == "skiff" {
        true => parse_command_line(skiff::args::Cli::command, &words),
        false => parse_command_line(skiffctl::args::Cli::command, &words),
    };
    error.map_or_else(|error| (error.exit_code(), error.to_string()), |_| panic!("{line} runs"))
}

/// Extracts the words of the first call of `skiff` or `skiffctl` from a shell command line.
fn first_skiff_call_in(example: &str) -> Vec<OsString> {
    let mut words = vec![String::new()];
    let mut quote = None;
    for letter in example.chars() {
        match (quote, letter) {
            (None, '\'' | '"') => quote = Some(letter),
            (Some(open), _) if open == letter => quote = None,
            (None, ' ' | '(') => words.push(String::new()),
            (None, '|' | '&' | '>' | ')' | '#') => words.extend([";".to_owned(), String::new()]),
            _ => words.last_mut().unwrap().push(letter),
        }
    }
    let call = words.into_iter().skip_while(|word| word != "skiff" && word != "skiffctl");
    let call = call.take_while(|word| word != ";");
    call.filter(|word| !word.is_empty()).map(OsString::from).collect()
}

#[test]
fn every_short_page_fits_a_screen() {
    for (path, command) in all_visible_commands() {
        let page = render_without_styles(&command, HelpPageLength::Short);
        let limit = if MOST_USED_COMMANDS.contains(&path.as_str()) { 23 } else { 30 };
        assert!(page.lines().count() <= limit, "choose flags with `short`:\n{page}");
        assert!(page.lines().all(|line| line.chars().count() <= page::WIDTH), "too wide:\n{page}");
        assert!(page.lines().last().unwrap().contains("--help"), "{page}");
    }
}

#[test]
fn only_the_long_page_explains_the_conditions_of_a_flag() {
    let flag = clap::Arg::new("fast")
        .long("fast")
        .help("Skip the checks")
        .long_help("Skip the checks\n\nThis needs root.");
    let mut command = Command::new("example").arg(flag);
    command.build();

    let long_page = render_without_styles(&command, HelpPageLength::Long);
    assert!(long_page.contains("Skip the checks. This needs root."), "{long_page}");
    let short_page = render_without_styles(&command, HelpPageLength::Short);
    assert!(short_page.contains("Skip the checks\n"), "{short_page}");
}

#[test]
fn a_long_page_has_every_command_and_flag() {
    for (_, command) in all_visible_commands() {
        let page = render_without_styles(&command, HelpPageLength::Long);
        let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
        let flags = flags.filter_map(|flag| Some(format!(" --{}", flag.get_long()?)));
        let below = command.get_subcommands().filter(|below| !below.is_hide_set());
        for name in flags.chain(below.map(|below| format!("\n  {} ", below.get_name()))) {
            assert!(page.contains(&name), "{name} is missing:\n{page}");
        }
    }
}

#[test]
fn long_lists_are_grouped() {
    for (path, command) in all_visible_commands() {
        let entry = ExtraCommandHelp::for_command_path(&path).unwrap_or_default();
        let below = command.get_subcommands().filter(|below| !below.is_hide_set());
        let mut visible = Vec::from_iter(below.map(Command::get_name));
        let mut grouped = Vec::from_iter(entry.groups.iter().flat_map(|(_, names)| names.clone()));
        if visible.len() > 8 || !grouped.is_empty() {
            visible.sort_unstable();
            grouped.sort_unstable();
            assert_eq!(grouped, visible, "every command of `{path}` needs one group");
        }
        if !entry.headings.is_empty() {
            let command = entry.apply_headings(command);
            let loose = command.get_arguments().filter(|flag| flag.get_help_heading().is_none());
            let loose = loose.filter(|flag| !flag.is_hide_set()).filter_map(clap::Arg::get_long);
            assert_eq!(Vec::from_iter(loose), ["help"], "flags of `{path}` need a heading");
        }
    }
}

#[test]
fn entries_name_only_what_exists() {
    let commands = all_visible_commands();
    for line in entry::HELP_FILES_TEXT.lines() {
        let keywords = ["", "#", "group", "heading", "short", "$", "note"];
        let Some(paths) = entry::commands_in_section_header(line) else {
            assert!(keywords.contains(&line.split(' ').next().unwrap()), "{line}");
            continue;
        };
        for path in paths {
            let (_, command) = commands.iter().find(|(known, _)| known == path).expect(path);
            for long in ExtraCommandHelp::for_command_path(path).unwrap().short.unwrap_or_default()
            {
                let exists = command.get_arguments().any(|flag| flag.get_long() == Some(long));
                assert!(exists, "`{path}` has no --{long}");
            }
        }
    }
}

#[test]
fn every_command_has_examples_that_parse() {
    let [mut server, mut client] = built_programs();
    // The help page of `skiffctl` has no room for examples. Each of its verbs has examples instead.
    for (path, _) in all_visible_commands().into_iter().filter(|(path, _)| path != "skiffctl") {
        let examples = ExtraCommandHelp::for_command_path(&path).unwrap_or_default().examples;
        assert!((1..=4).contains(&examples.len()), "`{path}` needs one to four examples");
        for example in examples {
            let call = first_skiff_call_in(example);
            let parsed = match call.first() {
                Some(name) if name == "skiff" => server.try_get_matches_from_mut(call),
                Some(_) => {
                    let call = skiffctl::args::normalize_kubectl_style_arguments(
                        &client,
                        call.into_iter(),
                    );
                    client.try_get_matches_from_mut(call)
                }
                None => continue,
            };
            assert!(parsed.is_ok(), "{example}: {parsed:?}");
        }
    }
}

#[test]
fn every_form_of_help_request_shows_the_right_page() {
    let cases = [
        ("skiff", 2, "skiff <COMMAND>", HelpPageLength::Short),
        ("skiffctl", 2, "skiffctl [OPTIONS]", HelpPageLength::Short),
        ("skiff lab", 2, "skiff lab [OPTIONS]", HelpPageLength::Short),
        ("skiff help", 0, "skiff <COMMAND>", HelpPageLength::Long),
        ("skiff help lab up", 0, "skiff lab up", HelpPageLength::Long),
        ("skiff learn help start", 0, "skiff learn start", HelpPageLength::Long),
        ("skiff learn -h", 0, "skiff learn [OPTIONS]", HelpPageLength::Short),
        ("skiff -h up", 0, "skiff <COMMAND>", HelpPageLength::Short),
        ("skiff lab --dir down up --nodes 2 -h", 0, "skiff lab up", HelpPageLength::Short),
        ("skiff agent --help", 0, "skiff agent", HelpPageLength::Long),
        ("skiffctl help get", 0, "skiffctl get", HelpPageLength::Long),
        (
            "skiffctl -n get create deploy web -h",
            0,
            "skiffctl create deployment",
            HelpPageLength::Short,
        ),
        ("skiffctl exec web --help -- df -h", 0, "skiffctl exec", HelpPageLength::Long),
    ];
    for (line, expected, usage, length) in cases {
        let (code, page) = exit_code_and_output(line);
        assert_eq!(code, expected, "{line}");
        assert!(page.contains(&format!("Usage: {usage}")), "{line}:\n{page}");
        assert_eq!(
            page.contains("--help` describes"),
            length == HelpPageLength::Short,
            "{line}:\n{page}"
        );
    }
}

#[test]
fn a_command_of_the_other_program_is_pointed_out() {
    let cases = [
        ("skiff get pods -l a!=b", Some("skiffctl get pods -l 'a!=b'")),
        ("skiff -n up logs web", Some("skiffctl -n up logs web")),
        ("skiff help apply", Some("skiffctl help apply")),
        ("skiff mesh enable shop", Some("skiffctl mesh enable shop")),
        ("skiffctl lab up --nodes 2", Some("sudo skiff lab up --nodes 2")),
        ("skiffctl learn", Some("sudo skiff learn")),
        ("skiff lab get", None),
        ("skiff version --client", None),
        ("skiffctl gte up", None),
    ];
    for (line, expected) in cases {
        let program = line.split(' ').next().unwrap();
        let advice = elsewhere::suggest_other_program(program, &split_words(line), "sudo ");
        assert_eq!(advice.as_deref().and_then(|text| text.rsplit("\n  ").next()), expected);
        let (code, text) = exit_code_and_output(line);
        assert_eq!((code, text.contains("; run:")), (2, expected.is_some()), "{line}: {text}");
    }
}

#[test]
fn sudo_keeps_the_variables_that_choose_a_cluster() {
    let variables = [("SKIFF_LAB_DIR", "/my lab"), ("SKIFF_TOKEN", "secret"), ("HOME", "/")];
    let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into()));
    assert_eq!(
        elsewhere::sudo_prefix_preserving_env_vars(variables),
        "sudo SKIFF_LAB_DIR='/my lab' "
    );
}
