"""The status page's HTML document, assembled from the files in `static`."""

from base64 import b64encode
from functools import cache
from hashlib import sha256
from importlib.resources import files

from aegis_replication._server.http.answer import HttpResponse


@cache
def document() -> HttpResponse:
    """Return the document, which holds no data of the cluster.

    The style and the script are inline, because a browser sends no token for the files that a page links to. The
    content security policy admits only these two, and forbids every way of turning text into markup.
    """
    static = files(__package__) / "static"
    html, style, script = ((static / name).read_text("utf-8") for name in ("index.html", "page.css", "page.js"))
    html = html.replace("<style></style>", f"<style>{style}</style>")
    html = html.replace("<script></script>", f'<script type="module">{script}</script>')
    policy = (
        "default-src 'none'",
        f"style-src {_csp_hash_source(style)}",
        f"script-src {_csp_hash_source(script)}",
        "connect-src 'self'",
        "img-src data:",  # the icon
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
    )
    headers = (("Content-Security-Policy", "; ".join(policy)), ("Referrer-Policy", "no-referrer"))
    return HttpResponse(200, html.encode(), "text/html; charset=utf-8", headers)


def _csp_hash_source(source: str) -> str:
    """Return the policy's source expression for an inline style or script."""
    return f"'sha256-{b64encode(sha256(source.encode()).digest()).decode()}'"
