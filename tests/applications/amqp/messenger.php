<?php
// A Symfony Messenger application with confirms. Its delays and retries pass through queues with a TTL. See frameworks.py.

use Symfony\Component\DependencyInjection\ServiceLocator;
use Symfony\Component\EventDispatcher\EventDispatcher;
use Symfony\Component\Messenger\Bridge\Amqp\Transport\{AmqpTransport, Connection};
use Symfony\Component\Messenger\{Envelope, EventListener, Handler, MessageBus, Middleware, Retry, Stamp, Worker};

foreach (['Messenger', 'Messenger/Bridge/Amqp', 'EventDispatcher', 'DependencyInjection'] as $component) {
    require_once "Symfony/Component/$component/autoload.php";
}

class Job
{
    public function __construct(public string $name) {}
}

function handle(Job $job): void
{
    $record = fn ($event) => file_put_contents('journal', "$event $job->name " . getenv('WORKER') . "\n", FILE_APPEND);
    $record('start');
    while (file_exists('hold')) {
        usleep(50_000);
    }
    if (str_starts_with($job->name, 'retry') && !file_exists($job->name)) {
        touch($job->name);
        throw new RuntimeException('the first attempt fails');
    }
    $record('done');
}

$connect = fn () => new AmqpTransport(Connection::fromDsn(getenv('AMQP_URL') . '/%2f/messages?confirm_timeout=60'));
$transport = $connect();
if ($argv[1] === 'send') {
    while ($name = trim(fgets(STDIN))) {
        try {
            $transport->send(new Envelope(new Job($name), str_starts_with($name, 'delayed') ? [new Stamp\DelayStamp(2000)] : []));
            echo "$name\n";
        } catch (Exception $error) {
            fwrite(STDERR, "$error\n");
            $transport = $connect();
        }
    }
} else {
    $locator = fn ($service) => new ServiceLocator(['async' => fn () => $service]);
    $events = new EventDispatcher();
    $events->addSubscriber(new EventListener\SendFailedMessageForRetryListener($locator($transport), $locator(new Retry\MultiplierRetryStrategy())));
    $handlers = new Middleware\HandleMessageMiddleware(new Handler\HandlersLocator([Job::class => ['handle']]));
    $bus = new MessageBus([new Middleware\RejectRedeliveredMessageMiddleware(), $handlers]);
    (new Worker(['async' => $transport], $bus, $events))->run(['sleep' => 200_000]);
}
