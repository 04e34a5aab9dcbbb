"""The only differences that the mesh may make to an application.

Each entry has a reason, and the exact observation with the mesh for each of its cases. A case
that is listed here fails if it gives the observation without the mesh.
"""

DIFFERENCES: dict[str, dict[str, str]] = {
    "A member's HTTP connection to a Service is balanced by request, so it outlives the connection to any one pod.": {
        "rollout_http/service": "answered by the new pod",
        "rollout_nginx_http2/service": "answered by the new pod",
        "crash_nginx_idle/service": "answered by the same pod",
        "nginx_idle_timeout/service": "answered by the same pod",
        "nginx_idle_timeout_http2/service": "answered by the same pod",
        "idle_408/service": "answered by the same pod",
    },
    "The client's hop accepts a connection to a Service with a ready endpoint before it dials that endpoint.": {
        "port_not_open_yet/service": "reset, then answered by the same pod",
    },
    "The nearest hop answers HTTP/2 pings.": {
        "http2_ping_to_deaf_server/service": "ping answered",
        "http2_ping_to_deaf_server/headless": "ping answered",
        "http2_ping_to_deaf_server/outsider": "ping answered",
    },
    "A member's own hop acknowledges its data and keep-alives, and resets it when the peer has been silent for 40 to 70 s.": {
        "power_cut_postgres_query/service": "closed or reset",
        "power_cut_postgres_query/headless": "closed or reset",
        "power_cut_redis_subscriber/service": "reset",
        "power_cut_redis_subscriber/headless": "reset",
        "power_cut_http_request/service": "reset",
        "power_cut_http_request/headless": "reset",
        "power_cut_of_the_client/headless": "reset",
    },
}
