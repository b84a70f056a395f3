from django_tasks import task


@task
def note(value: object) -> object:
    return value
