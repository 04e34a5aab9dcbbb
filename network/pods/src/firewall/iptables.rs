//! Translates the output of `iptables-save` into nftables rules, so that `walk` can evaluate them.
//!
//! This is needed because `nft` cannot see the rules of iptables-legacy at all. For the rules of
//! iptables-nft, it shows only the names of their extensions, without the options. An option that
//! this module cannot translate becomes an unknown match.

use serde_json::{Value, json};
use skiff_network_host::nft::expr::{fib, goto, header, ip, jump, matches, meta, prefix, verdict};
use skiff_network_host::nft::{ListedChain, ListedRule, Listing};
use skiff_util::ip::Family;

use super::decode_statements;

/// Translates the output of `iptables-save` into one nftables listing for each table. Skips the
/// `nat` table, which does not drop packets.
pub(super) fn translate_to_nft_listings(saved: &str, family: Family) -> Vec<Listing> {
    let mut tables = Vec::new();
    let mut listing = Listing::default();
    for line in saved.lines() {
        match split_words(line).as_slice() {
            [name] if name.starts_with('*') => {
                listing = Listing::default();
                family.nft().clone_into(&mut listing.table.family);
                name.trim_start_matches('*').clone_into(&mut listing.table.name);
            }
            [name, policy, ..] if name.starts_with(':') && *policy != "-" => {
                let name = name.trim_start_matches(':');
                let runs_early = matches!(listing.table.name.as_str(), "raw" | "mangle");
                listing.chains.push(ListedChain {
                    name: name.to_owned(),
                    kind: "filter".to_owned(),
                    hook: name.to_lowercase(),
                    priority: Some(if runs_early { -150 } else { 0 }),
                    policy: policy.to_lowercase(),
                    ..ListedChain::default()
                });
            }
            ["-A", chain, options @ ..] => listing.rules.push(ListedRule {
                chain: (*chain).to_owned(),
                statements: decode_statements(&translate_rule(options, family)),
                ..ListedRule::default()
            }),
            ["COMMIT"] if listing.table.name != "nat" => tables.push(std::mem::take(&mut listing)),
            _ => {}
        }
    }
    tables
}

/// Splits a line into words at spaces, except at spaces inside double quotes.
fn split_words(line: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let words = line.split(|letter| {
        is_quoted ^= letter == '"' && !is_escaped;
        is_escaped = letter == '\\' && !is_escaped;
        letter == ' ' && !is_quoted
    });
    words.filter(|word| !word.is_empty()).collect()
}

/// Translates the options of one iptables rule, up to its target, into nftables statements.
fn translate_rule(words: &[&str], family: Family) -> Vec<Value> {
    let mut statements = Vec::new();
    let mut is_negated = false;
    for option in words.chunk_by(|_, next| !next.starts_with(['-', '!'])) {
        let target = match option {
            ["!"] => {
                is_negated = true;
                continue;
            }
            ["-j", name @ ("ACCEPT" | "DROP" | "REJECT" | "RETURN")] => {
                verdict(&name.to_lowercase())
            }
            ["-j", "NFQUEUE" | "QUEUE"] => verdict("queue"),
            // In iptables, `-j` names either a chain to jump to, or an action such as `LOG` that
            // lets the packet continue. Translate both into a jump. For an action, no such chain
            // exists, so the jump has no effect.
            ["-j", chain] => jump(chain),
            ["-g", chain] => goto(chain),
            _ => {
                let condition = translate_option(option, std::mem::take(&mut is_negated), family);
                statements.push(condition.unwrap_or_else(|| verdict("xt")));
                continue;
            }
        };
        statements.push(target);
        break;
    }
    statements
}

/// Translates one iptables option and its values into an nftables match. Returns `None` if the
/// option is not supported.
fn translate_option(option: &[&str], is_negated: bool, family: Family) -> Option<Value> {
    let list = |text: &str| Value::from_iter(text.to_lowercase().split(','));
    let range = |text: &str, separator: char| {
        let (first, last) = text.split_once(separator).unwrap_or((text, text));
        json!({"range": [first, last]})
    };
    let ports = |text: &str| json!({"set": Value::from_iter(text.split(',').map(|ports| range(ports, ':')))});
    let (left, right) = match option {
        ["-m", "socket"] => return None,
        ["-m" | "--comment" | "--limit" | "--limit-burst" | "--validmark" | "--loose", ..] => {
            return Some(verdict("continue"));
        }
        // These options match only unusual packets: fragments, packets with routing headers, and
        // packets that fail the reverse path check. Skiff tests the firewall only with ordinary
        // packets. So translate the option into `meta l4proto == none`, which is always false.
        ["-f" | "--rt-type" | "--invert", ..] => (meta("l4proto"), json!("none")),
        ["-p", name] => (meta("l4proto"), json!(name)),
        ["-i", name] => (meta("iifname"), json!(name.replace('+', "*"))),
        ["-o", name] => (meta("oifname"), json!(name.replace('+', "*"))),
        ["-s", net] => (ip(family, "saddr"), prefix(net.parse().ok()?)),
        ["-d", net] => (ip(family, "daddr"), prefix(net.parse().ok()?)),
        ["--src-range", text] => (ip(family, "saddr"), range(text, '-')),
        ["--dst-range", text] => (ip(family, "daddr"), range(text, '-')),
        ["--sport" | "--sports", text] => (header("th", "sport"), ports(text)),
        ["--dport" | "--dports", text] => (header("th", "dport"), ports(text)),
        ["--icmpv6-type", number] => (header("icmpv6", "type"), json!(number)),
        ["--hl-eq", number] => (header("ip6", "hoplimit"), json!(number)),
        ["--src-type", text] => (fib(&["saddr"], "type"), json!({"set": list(text)})),
        ["--dst-type", text] => (fib(&["daddr"], "type"), json!({"set": list(text)})),
        ["--pkt-type", name] => (meta("pkttype"), json!(name.replace("unicast", "host"))),
        ["--tcp-flags", mask, set] => {
            (json!({"&": [header("tcp", "flags"), list(mask)]}), list(set))
        }
        ["--ctstate" | "--state", text] => {
            let op = if is_negated { "!" } else { "in" };
            return Some(matches(json!({"ct": {"key": "ctstate"}}), op, list(text)));
        }
        _ => return None,
    };
    Some(matches(left, if is_negated { "!=" } else { "==" }, right))
}
