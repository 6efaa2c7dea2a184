import django
import jobs
from django.conf import settings
from django.db import connection, models

settings.configure(
    INSTALLED_APPS=["cacheops"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHEOPS_REDIS=jobs.URL,
    CACHEOPS={"shop.*": {"timeout": 86_400}},
)
django.setup()

from cacheops import cached_as  # noqa: E402


class Row(models.Model):
    class Meta:
        app_label = "shop"


with connection.schema_editor() as editor:
    editor.create_model(Row)


def hits(names: list[str], stores: bool = False) -> int:
    """Every entry depends on the whole table, as a page of a listing does."""

    @cached_as(Row)
    def page(name: str) -> str:
        if not stores:
            raise LookupError
        return name

    def is_hit(name: str) -> bool:
        try:
            return page(name) == name
        except LookupError:
            return False

    return sum(jobs.concurrently(is_hit, names))


jobs.serve(store=lambda names: hits(names, stores=True), hits=hits, invalidate=lambda: Row().save())
