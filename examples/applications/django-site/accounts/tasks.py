from django.contrib.auth.models import User
from django.tasks import task


@task
def welcome(user_id):
    return f"Welcome, {User.objects.get(pk=user_id).username}!"
