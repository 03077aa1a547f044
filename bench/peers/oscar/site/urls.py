"""Oscar's own pages, except that lists of products come from PostgreSQL.

For production, Oscar takes them from Solr, which neither Debian nor PyPI has. Its fallback reads all products for each
list, and cannot filter by category. This view has Oscar's templates and its prefetching, but counts no facets.
"""

from django.apps import apps
from django.conf import settings
from django.contrib.postgres.search import SearchQuery, SearchVector
from django.urls import include, path, re_path
from django.views.generic import ListView
from oscar.apps.catalogue.models import Category, Product

WORDS = SearchVector("title", "description", config="english")  # `fill.py` makes an index of them


class Products(ListView):
    paginate_by = settings.OSCAR_PRODUCTS_PER_PAGE
    context_object_name = "products"

    def get_queryset(self):
        found = Product.objects.browsable().base_queryset().order_by("title")
        # The price of a product with variants needs their stock records. The templates need nothing else of these.
        children = Product.objects.public().prefetch_related("stockrecords")
        found = (
            found.prefetch_related(None).prefetch_related("stockrecords", "images").prefetch_public_children(children)
        )
        self.extra_context = {"summary": "All products", "query": self.request.GET.get("q", "")}
        if "pk" in self.kwargs:
            category = self.extra_context["category"] = Category.objects.get(pk=self.kwargs["pk"])
            found = found.filter(categories__in=category.get_descendants_and_self())
        if query := self.extra_context["query"]:
            found = found.alias(words=WORDS).filter(words=SearchQuery(query, config="english"))
        return found

    def get_context_data(self):
        context = super().get_context_data()
        for product in context["products"]:
            product.object = product  # the templates expect the results of a search engine
        return {**context, "page": context["page_obj"]}


urlpatterns = [
    path("catalogue/", Products.as_view(template_name="oscar/catalogue/browse.html")),
    re_path(r"^catalogue/category/.*_(?P<pk>\d+)/$", Products.as_view(template_name="oscar/catalogue/category.html")),
    path("search/", Products.as_view(template_name="oscar/search/results.html")),
    path("", include(apps.get_app_config("oscar").urls[0])),
]
