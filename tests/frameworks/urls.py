"""New databases for SQLAlchemy."""


def new_url(request, kind):
    """Return the URL of a new database; ``kind`` starts with `sqlite`, `postgres` or `mariadb`."""
    if request.scope == "function" and not kind.startswith("sqlite"):
        assert request.node.get_closest_marker("long"), "mark a test that needs a server as `long`"
    if kind.startswith("postgres"):
        server = request.getfixturevalue("postgres")
        return f"postgresql+psycopg://test@127.0.0.1:{server.port}/{server.new_database()}"
    if kind.startswith("mariadb"):
        server = request.getfixturevalue("mariadb")
        return f"mysql+pymysql://test@127.0.0.1:{server.port}/{server.new_database()}?ssl_disabled=true"
    return f"sqlite:///{request.getfixturevalue('tmp_path_factory').mktemp('sql')}/db"
