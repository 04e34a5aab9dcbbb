//! Decides which unsupported nginx directives can safely be ignored. Any other unsupported
//! directive is treated as a possible access rule.

use super::Directive;
use super::text::is_listed;

/// The directives that only tune nginx's buffers, connections and logs. Neither clients nor
/// backends notice if they are ignored.
const TUNING_DIRECTIVES: &str = "access_log error_log log_not_found rewrite_log chunked_transfer_encoding \
    client_body_buffer_size client_header_buffer_size large_client_header_buffers grpc_buffer_size \
    http2_* keepalive_* proxy_buffer* proxy_busy_buffers_size proxy_headers_hash_* \
    proxy_http_version proxy_max_temp_file_size proxy_temp_* proxy_socket_keepalive \
    grpc_socket_keepalive proxy_cache_bypass proxy_no_cache sendfile* server_tokens tcp_* resolver* \
    aio http2 lingering_* open_file_cache* output_buffers postpone_output reset_timedout_connection \
    ssl_buffer_size uninitialized_variable_warn uwsgi_*";

/// The nginx directives that have a visible effect, but do not control who has access. Most of them
/// never reject a client. The others set a limit, such as a rate limit, that users can set with an
/// Ingress annotation instead.
const NON_BLOCKING_DIRECTIVES: &str = "absolute_redirect port_in_redirect server_name* merge_slashes brotli* gzip* \
    gunzip charset* etag if_modified_since client_* send_timeout limit_conn* limit_rate* limit_req* \
    error_page recursive_error_pages proxy_intercept_errors proxy_cache* proxy_ignore_* \
    proxy_pass_header proxy_connect_timeout proxy_read_timeout proxy_send_timeout \
    proxy_next_upstream* proxy_request_buffering proxy_force_ranges proxy_ssl_name \
    proxy_ssl_server_name proxy_ssl_session_reuse grpc_connect_timeout grpc_read_timeout \
    grpc_send_timeout grpc_next_upstream* grpc_ssl_name grpc_ssl_server_name grpc_ssl_ciphers \
    fastcgi_* mirror* opentelemetry* opentracing* otel_* root alias index autoindex types satisfy \
    ssl_ciphers ssl_prefer_server_ciphers ssl_session_* ssl_stapling* ssl_protocols sub_filter* \
    subs_filter* underscores_in_headers ignore_invalid_headers add_header add_trailer expires \
    more_set_headers proxy_redirect proxy_cookie_* default_type datadog* proxy_ssl_protocols \
    proxy_ssl_ciphers ssl_ecdh_curve ssl_early_data";

/// The keywords and identifiers of a Lua script that users of oauth2-proxy often copy into their
/// nginx configuration. oauth2-proxy splits a large cookie into several cookies, and the script
/// forwards each of them. Skiff can ignore the script, because the gateway forwards all cookies of
/// an authentication service anyway.
const SPLIT_COOKIE_LUA_WORDS: &str =
    "if ngx var * then ngx header ngx var * ngx var auth_cookie match end";

impl Directive {
    /// Returns whether this nginx directive may guard a route, which means that it may restrict who
    /// has access. Ignoring such a directive could let through a request that nginx would reject.
    pub fn may_guard(&self) -> bool {
        match self.words()[..] {
            ["log_by_lua_block", ..] => false,
            // A directive without arguments normally has no effect. But `internal` restricts
            // access. A lone `allow`, `deny` or `auth*` may be an access rule whose arguments were
            // forgotten.
            [word] if self.block.is_none() => is_listed("allow deny internal auth*", word),
            [name, "off"] if !is_listed("allow deny return proxy_pass_request*", name) => false,
            _ => {
                !self.can_be_ignored_silently()
                    && (!is_listed(NON_BLOCKING_DIRECTIVES, self.name())
                        || self.contains_access_directive_name())
            }
        }
    }

    /// Returns whether the directive can be ignored without a warning. Such a directive only tunes
    /// nginx, or requests something that the gateway does anyway.
    pub(super) fn can_be_ignored_silently(&self) -> bool {
        match self.words()[..] {
            ["proxy_pass" | "grpc_pass", url] => url.ends_with("://upstream_balancer"),
            ["proxy_pass_request_headers", "on"]
            | ["expires" | "proxy_cookie_domain" | "proxy_cookie_path", "off"]
            | ["proxy_redirect", "off" | "default"] => true,
            ["access_by_lua_block", ref names @ ..] => SPLIT_COOKIE_LUA_WORDS
                .split(' ')
                .cycle()
                .zip(names)
                .all(|(expected, name)| is_listed(expected, name)),
            _ => {
                is_listed(TUNING_DIRECTIVES, self.name()) && !self.contains_access_directive_name()
            }
        }
    }

    /// Returns whether this nginx directive contains the name of an access directive, such as
    /// `deny`, as one of its words. This can happen if the user forgot a semicolon, because the
    /// next directive is then parsed as arguments of this one.
    fn contains_access_directive_name(&self) -> bool {
        let access_directives =
            "allow deny return rewrite internal if location limit_except auth_*";
        self.words.iter().any(|word| is_listed(access_directives, word))
    }
}
