from django.contrib.auth.models import User
from django.http import Http404, JsonResponse
from django.tasks import TaskResultStatus
from django.tasks.exceptions import TaskResultDoesNotExist
from django.views.decorators.http import require_POST

from .tasks import welcome


@require_POST
def sign_up(request):
    user = User.objects.create_user(request.POST["name"])
    # The task is enqueued when the request's transaction commits, so its worker finds the user.
    result = welcome.enqueue(user.pk)
    return JsonResponse({"task": result.id}, status=202)


def welcome_status(request, result_id):
    try:
        result = welcome.get_result(result_id)
    except TaskResultDoesNotExist:
        raise Http404 from None
    text = result.return_value if result.status == TaskResultStatus.SUCCESSFUL else None
    return JsonResponse({"status": result.status, "errors": len(result.errors), "text": text})
