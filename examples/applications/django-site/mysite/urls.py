from accounts import views
from django.urls import path

urlpatterns = [path("users", views.sign_up), path("welcomes/<result_id>", views.welcome_status)]
