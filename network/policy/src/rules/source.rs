//! Drops packets with a forged source address, because rules know peers by address.

use super::TABLE;

/// The first release whose `fib` expression works after routing.
const FIB_AFTER_ROUTING: [u32; 2] = [5, 19];

const RULE: &str = r#"iifname "skiff*" iifname != "skiffvx*" fib saddr . iif oif missing drop"#;

/// The commands that add the check. After routing, it spares packets that the cache knows.
pub(crate) fn plan_check(kernel_release: &str) -> String {
    let numbers = kernel_release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    if numbers.ge(FIB_AFTER_ROUTING) {
        return format!("add rule {TABLE} source-check {RULE}\n");
    }
    format!(
        "add chain {TABLE} prerouting {{ type filter hook prerouting priority -300; }}\n\
         add rule {TABLE} prerouting {RULE}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_unknown_kernels_check_before_routing() {
        for (release, is_early) in
            [("5.15.0-91-generic", true), ("", true), ("5.19-rc1", false), ("6.1.0-28", false)]
        {
            assert_eq!(plan_check(release).contains("hook prerouting"), is_early, "{release}");
        }
    }
}
