"""Oscar's standard URLs, except that product lists are served from PostgreSQL.

In production Oscar uses Solr, which is not available from Debian or PyPI. Its fallback reads every product for each
list and cannot filter by category. This view keeps Oscar's templates and prefetching, but computes no facets.
"""

from django.apps import apps
from django.conf import settings
from django.contrib.postgres.search import SearchQuery, SearchVector
from django.urls import include, path, re_path
from django.views.generic import ListView
from oscar.apps.catalogue.models import Category, Product

SEARCH_VECTOR = SearchVector("title", "description", config="english")  # indexed by `fill.py`


class ProductListView(ListView):
    paginate_by = settings.OSCAR_PRODUCTS_PER_PAGE
    context_object_name = "products"

    def get_queryset(self):
        products = Product.objects.browsable().base_queryset().order_by("title")
        # The templates need only the variants' stock records, to show the parent's price.
        children = Product.objects.public().prefetch_related("stockrecords")
        products = (
            products.prefetch_related(None)
            .prefetch_related("stockrecords", "images")
            .prefetch_public_children(children)
        )
        self.extra_context = {"summary": "All products", "query": self.request.GET.get("q", "")}
        if "pk" in self.kwargs:
            category = self.extra_context["category"] = Category.objects.get(pk=self.kwargs["pk"])
            products = products.filter(categories__in=category.get_descendants_and_self())
        if query := self.extra_context["query"]:
            products = products.alias(words=SEARCH_VECTOR).filter(words=SearchQuery(query, config="english"))
        return products

    def get_context_data(self):
        context = super().get_context_data()
        for product in context["products"]:
            product.object = product  # the templates expect search results
        return {**context, "page": context["page_obj"]}


urlpatterns = [
    path("catalogue/", ProductListView.as_view(template_name="oscar/catalogue/browse.html")),
    re_path(
        r"^catalogue/category/.*_(?P<pk>\d+)/$", ProductListView.as_view(template_name="oscar/catalogue/category.html")
    ),
    path("search/", ProductListView.as_view(template_name="oscar/search/results.html")),
    path("", include(apps.get_app_config("oscar").urls[0])),
]
