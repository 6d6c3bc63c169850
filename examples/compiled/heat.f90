! Periodic advection and diffusion on 20 x 28 cells, divided among MPI ranks by rows.
! Usage: heat NAME ENGINE OUTPUTS, as in: mpirun -n 4 ./heat state SST 100
program heat
  use adios2
  use mpi
  use iso_c_binding, only: c_int
  implicit none
  interface
    integer(c_int) function set_umask(mask) bind(c, name='umask')
      import :: c_int
      integer(c_int), value :: mask
    end function
  end interface
  integer(8), parameter :: nx = 28, rows = 20
  real(8), parameter :: dt = 0.25d0, alpha = 0.1d0, pi = acos(-1d0)
  type(adios2_adios) :: adios
  type(adios2_io) :: io
  type(adios2_engine) :: output
  type(adios2_variable) :: field, step_number, time
  type(adios2_attribute) :: attribute
  character(len=4096) :: name, engine, text
  real(8), allocatable :: T(:, :), own(:, :)
  integer(8) :: first, ny, i, j
  integer :: rank, ranks, below, above, outputs, step, err, clock(8), mask

  call MPI_Init(err)
  call MPI_Comm_rank(MPI_COMM_WORLD, rank, err)
  call MPI_Comm_size(MPI_COMM_WORLD, ranks, err)
  call get_command_argument(1, name)
  call get_command_argument(2, engine)
  call get_command_argument(3, text)
  read (text, *) outputs
  first = rows*rank/ranks
  ny = rows*(rank + 1)/ranks - first
  below = modulo(rank - 1, ranks)
  above = modulo(rank + 1, ranks)

  allocate (T(nx, 0:ny + 1))  ! with a ghost row at each end
  do concurrent(i=1:nx, j=1:ny)
    T(i, j) = 300 + 20*sin(2*pi*(i - 1)/nx) + 10*cos(4*pi*(first + j - 1)/rows)
  end do

  call adios2_init(adios, MPI_COMM_WORLD, err)
  call adios2_declare_io(io, adios, 'output', err)
  call adios2_set_engine(io, trim(engine), err)
  call adios2_set_parameters(io, 'DataTransport=WAN, QueueLimit=2', err)
  ! Billow sees T(x, y) in C order, with the axes [y, x].
  call adios2_define_variable(field, io, 'T', adios2_type_dp, 2, [nx, rows], [0_8, first], &
                              [nx, ny], adios2_constant_dims, err)
  call adios2_define_variable(step_number, io, 'step', adios2_type_integer4, err)
  call adios2_define_variable(time, io, 'time', adios2_type_dp, err)
  call adios2_define_attribute(attribute, io, 'alpha', alpha, err)
  ! All ranks must open the stream in the same clock second; see docs/limits.md.
  do while (rank == 0)
    call date_and_time(values=clock)
    if (clock(8)/100 == 1) exit
  end do
  call MPI_Barrier(MPI_COMM_WORLD, err)
  ! Whoever can read a contact file can take the outputs.
  if (engine == 'SST') mask = set_umask(int(o'077'))
  call adios2_open(output, io, trim(name), adios2_mode_write, err)
  if (engine == 'SST') mask = set_umask(mask)
  if (err /= 0) call MPI_Abort(MPI_COMM_WORLD, 1, err)

  do step = 0, 5*outputs - 1
    own = T(:, 1:ny)
    if (mod(step, 5) == 0) then
      call adios2_begin_step(output, err)
      call adios2_put(output, field, own, adios2_mode_sync, err)
      if (rank == 0) then
        call adios2_put(output, step_number, step, adios2_mode_sync, err)
        call adios2_put(output, time, step*dt, adios2_mode_sync, err)
      end if
      call adios2_end_step(output, err)
    end if
    call MPI_Sendrecv(T(:, 1), int(nx), MPI_DOUBLE_PRECISION, below, 0, T(:, ny + 1), int(nx), &
                      MPI_DOUBLE_PRECISION, above, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE, err)
    call MPI_Sendrecv(T(:, ny), int(nx), MPI_DOUBLE_PRECISION, above, 1, T(:, 0), int(nx), &
                      MPI_DOUBLE_PRECISION, below, 1, MPI_COMM_WORLD, MPI_STATUS_IGNORE, err)
    T(:, 1:ny) = own + dt*(alpha*(cshift(own, -1) + cshift(own, 1) + T(:, 0:ny - 1) &
                                  + T(:, 2:ny + 1) - 4*own) - 0.5d0*(own - cshift(own, -1)))
  end do

  call adios2_close(output, err)
  call adios2_finalize(adios, err)
  call MPI_Finalize(err)
end program
